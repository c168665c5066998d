"""The releases whose clients and programs still have to work. The tests read them from the history in git."""

COMMITS = {"0.5.0": "13db69d7", "0.6.0": "21702c3d", "0.7.0": "0f4ddfb2"}
# The last release without `KV.Wait` and the queue of the lock.
BEFORE_WAITS = COMMITS["0.6.0"]
