"""`gwm review`: a web page on which users accept or correct masks, which then become examples."""
