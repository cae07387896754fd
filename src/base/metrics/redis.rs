//! Metrics under redis_exporter's names, units and labels, so that dashboards and alerts for Redis work unchanged. They do not
//! follow this project's naming rules. `metrics-redis-compat no` omits them.

use super::{Metric, MetricKind, families};

families! {
    UP: Gauge = "redis_up" [], "1 if the node answers.";
    INSTANCE_INFO: Gauge = "redis_instance_info" ["role", "redis_version", "redis_mode", "os", "maxmemory_policy", "tcp_port"], "Information about the node, in labels; always 1.";
    UPTIME: Gauge = "redis_uptime_in_seconds" [], "Seconds since the node started.";
    START_TIME: Gauge = "redis_start_time_seconds" [], "When the node started, since the epoch.";

    CONNECTED_CLIENTS: Gauge = "redis_connected_clients" [], "Clients connected.";
    BLOCKED_CLIENTS: Gauge = "redis_blocked_clients" [], "Clients in a blocking command.";
    MAXCLIENTS: Gauge = "redis_config_maxclients" [], "Maximum number of connected clients.";
    CONNECTIONS: Counter = "redis_connections_received_total" [], "Connections accepted.";
    REJECTED_CONNECTIONS: Counter = "redis_rejected_connections_total" [], "Connections refused.";

    COMMANDS: Counter = "redis_commands_total" ["cmd"], "Commands by name.";
    COMMANDS_DURATION: Fractions = "redis_commands_duration_seconds_total" ["cmd"], "Total seconds spent running commands, by command name.";
    COMMANDS_PROCESSED: Counter = "redis_commands_processed_total" [], "Total commands processed.";
    COMMANDS_FAILED: Counter = "redis_commands_failed_calls_total" ["cmd"], "Commands that returned an error, by name.";
    COMMANDS_REJECTED: Counter = "redis_commands_rejected_calls_total" ["cmd"], "Commands refused before they ran, by name.";
    KEYSPACE_HITS: Counter = "redis_keyspace_hits_total" [], "Key lookups by reads that found the key.";
    KEYSPACE_MISSES: Counter = "redis_keyspace_misses_total" [], "Key lookups by reads that did not find the key.";
    NET_INPUT: Counter = "redis_net_input_bytes_total" [], "Bytes from clients.";
    NET_OUTPUT: Counter = "redis_net_output_bytes_total" [], "Bytes to clients.";
    SLOWLOG_LENGTH: Gauge = "redis_slowlog_length" [], "Commands in the slow log.";

    MEMORY_USED: Gauge = "redis_memory_used_bytes" [], "Memory allocated.";
    MEMORY_RSS: Gauge = "redis_memory_used_rss_bytes" [], "Resident memory.";
    MEMORY_PEAK: Gauge = "redis_memory_used_peak_bytes" [], "The most memory that was ever allocated.";
    MEMORY_MAX: Gauge = "redis_memory_max_bytes" [], "Effective memory limit of the process, in bytes.";
    MEMORY_SYSTEM: Gauge = "redis_total_system_memory_bytes" [], "Total memory of the machine, in bytes.";
    FRAGMENTATION: Gauge = "redis_mem_fragmentation_ratio" [], "Ratio of resident to allocated memory.";

    DB_KEYS: Gauge = "redis_db_keys" ["db"], "Keys that this node coordinates, by database; sum over all nodes for the cluster's total.";
    DB_KEYS_EXPIRING: Gauge = "redis_db_keys_expiring" ["db"], "Keys with an expiry that this node coordinates, by database.";
    EXPIRED_KEYS: Counter = "redis_expired_keys_total" [], "Keys deleted because they expired.";
    EVICTED_KEYS: Counter = "redis_evicted_keys_total" [], "Keys that this node has evicted to free space.";

    CONNECTED_SLAVES: Gauge = "redis_connected_slaves" [], "Connected Redis replicas; always 0, since nodes have no master or replica roles.";
    LAST_SAVE: Gauge = "redis_rdb_last_save_timestamp_seconds" [], "Time when all writes were last known to be on disk.";
    LAST_SAVE_STATUS: Gauge = "redis_rdb_last_bgsave_status" [], "1 if the store takes writes.";
    CLUSTER_ENABLED: Gauge = "redis_cluster_enabled" [], "1 if the node has a port for cluster clients.";
    CLUSTER_STATE: Gauge = "redis_cluster_state" [], "1 if every slot has a live node.";
    CLUSTER_SLOTS_OK: Gauge = "redis_cluster_slots_ok" [], "Slots that have a live node.";
    CLUSTER_SLOTS_PFAIL: Gauge = "redis_cluster_slots_pfail" [], "Slots that may be failing; always 0.";
    CLUSTER_SLOTS_FAIL: Gauge = "redis_cluster_slots_fail" [], "Slots without a live node.";
    CLUSTER_KNOWN_NODES: Gauge = "redis_cluster_known_nodes" [], "Members.";
}
