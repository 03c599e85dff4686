"""The companions: the agent and the task runner, which outlive the workers that start them.

`_hosting/workers/lifetime.py` decides when they stop, and `_hosting/task_runner.py` is the runner's
program.

| Module | What it holds |
|---|---|
| `agent.py` | The agent, which runs a directory's member. |
| `runner_user.py` | A worker's side of the task runner: choosing, starting and watching it. |
| `dedicated.py` | Lets a dedicated worker fork its task runners. |
| `companion.py` | Starts either kind exactly once, and kills one that hangs. |
"""
