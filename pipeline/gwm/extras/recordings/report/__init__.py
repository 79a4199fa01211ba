"""The part of report.html that shows recordings: a timeline of events for each video."""
