"""The rendered scenes, the choice of networks and the report of `gwm demo`."""
