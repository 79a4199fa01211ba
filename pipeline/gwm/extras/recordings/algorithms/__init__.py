"""The networks and algorithms of recordings. Like `gwm_model`, they know nothing of jobs, Ray or buckets."""
