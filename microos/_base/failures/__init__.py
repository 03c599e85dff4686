"""Classifies, names and unwraps exceptions, including those of external engines."""
