"""The app's migrations, under a name that Django only learns of if `OUTBOX` is set."""
