"""Durable events on Apache Kafka, through librdkafka.

| module | purpose |
|---|---|
| `records` | converts between our events and Kafka records with CloudEvents headers |
| `cluster` | topics, offsets and errors |
| `producer`, `reader`, `consumer` | publishing, searches and subscriptions, consumer groups |
| `poller` | a consumer's polling thread |
| `progress` | the consumer core for partitions, and its encoding as committed offsets |
| `group_offsets` | which cluster a group belongs to, and where it goes on in each partition |
| `group_keeper` | records a group's topics and offsets in the cluster, to notice their loss |
| `backpressure` | decides when a consumer stops fetching, which bounds its memory |
| `broker` | the `EventBroker` that `Events` uses |

Only application topics move to Kafka. Platform events and the dead letters that operators resolve
stay in the cluster's own log, because they depend on its total order and deduplication.
"""
