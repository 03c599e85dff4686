"""Changes the `local` preset when a process starts with `tuned_environment`."""

import json
import os

from microos.settings._presets import PRESETS

for name, value in json.loads(os.environ["TUNED_PRESET"]).items():
    section, field = name.split(".")
    PRESETS["local"].setdefault(section, {})[field] = value
