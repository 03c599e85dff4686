"""The health rules, one module for each subject. `root_causes.py` folds their findings."""
