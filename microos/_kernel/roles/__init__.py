"""Starts a node as a voter, learner, observer or client, and moves it between these roles."""
