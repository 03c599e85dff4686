"""The replicated queue and its audit records. `state_machine.py` lists the queue's parts."""
