"""Forecasts of the demand, which the controller uses as feed-forward."""
