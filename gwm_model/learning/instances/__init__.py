"""How the instance head learns: its labels, their teacher, composites, the loss, the steps and the calibration."""
