# shellcheck shell=sh
# Kubernetes goes on once the previous pod is ready, which may be before it has caught up, and also while another pod is down.
# So a node keeps running until the cluster can do without it, and until all have learnt the previous pod's new address.
waited=0 well=0 misses=0
while [ "$waited" -lt "$STOP_WAIT_SECONDS" ] && [ "$misses" -lt 5 ]; do
    # The timer runs beside the checks, so that slow ones do not use up the time for a clean stop.
    sleep 3 >/dev/null 2>&1 &
    # 'wait' does not wait for members that are down.
    if all=$(members 127.0.0.1) && [ "${all#*:false}" = "$all" ] && redynamo wait 0; then
        [ "$well" -lt "$DNS_CACHE_SECONDS" ] || exit 0
        well=$((well + 3))
    else
        well=0
    fi
    # A node is of no use to the others if it does not serve, or has lost its name because the release was uninstalled.
    if redynamo ping -h "$REDYNAMO_CLUSTER_ANNOUNCE_IP"; then misses=0; else misses=$((misses + 1)); fi
    wait
    waited=$((waited + 3))
done
