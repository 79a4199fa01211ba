"""Optical flow: estimators, parametric motion models and shot detection."""
