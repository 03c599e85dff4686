"""The presets for one machine, a local network and a wide-area network.

A preset provides the defaults of the settings, and the final values of the fields that are marked
`PresetOnly`. Only `tune` in `_settings.py` overrides those, for microos's own tools and tests.
"""

from typing import Any

PRESETS: dict[str, dict[str, Any]] = {
    "local": {
        "gossip": {
            "probe_timeout_min": 0.1,
            "probe_timeout_max": 0.2,
            "suspicion_factor": 1.5,
            "refused_wait": 0.1,
            "eager_delay": 0.001,
            "exchange_timeout": 1.0,
            "reconnect_interval": 2.0,
            "leave_timeout": 0.5,
        },
        "raft": {"quiet": 2.0},
        "rpc": {"remote_traceback": True},
        "ring": {"replace_after": 3.0, "batch_window": 0.3, "batch_window_max": 1.0},
    },
    "lan": {},
    "wan": {
        "gossip": {
            "probe_interval": 5.0,
            "probe_timeout_min": 0.1,
            "probe_timeout_max": 3.0,
            "suspicion_factor": 6.0,
            "refused_wait": 1.0,
            "eager_delay": 0.005,
            "gossip_interval": 0.5,
            "gossip_fanout": 4,
            "full_sync_interval": 600.0,
            "exchange_timeout": 10.0,
            "reconnect_interval": 15.0,
            "leave_timeout": 5.0,
        },
        "raft": {
            "election_timeout_max": 6.0,
            "heartbeat_interval": 0.5,
            "dead_after": 60.0,
            "quiet": 15.0,
            "evidence": False,
        },
    },
}
"""Each preset lists only its differences from the field defaults."""
