"""Labels from which the instance head learns: components of motion, outlines by SAM 2, and boxes of users."""
