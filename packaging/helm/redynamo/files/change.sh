# shellcheck shell=sh
# Runs before Helm changes anything: checks the new settings with the new image, and has surplus nodes hand over their data.
refuse() {
    echo "$1"
    exit 1
}

# The chart's own Secret does not exist before the first install.
export REDYNAMO_CLUSTER_SECRET="${REDYNAMO_CLUSTER_SECRET-unset}"
if ! said=$(redynamo --check-config "$@" 2>&1); then
    why=$(echo "${said#*>>> }" | while read -r line; do printf '%s ' "$line"; done)
    refuse "Correct 'config' or the Secrets, since the nodes would not start: $why"
fi

if ! all=$(members_by_service); then
    [ "$SHRINKS" = false ] || refuse "No node answers, so none can hand over its data: lower 'nodes' when the cluster is up"
    # This may be the install, or the change that repairs the cluster.
    exit 0
fi

surplus='' down=''
for member in $all; do
    [ "${member%:*}" -lt "$NODES" ] || surplus="$surplus $SET-${member%:*}"
    [ "${member#*:}" = true ] || down="$down $SET-${member%:*}"
done
[ -n "$surplus" ] || exit 0
[ "$NODES" -ge 3 ] || refuse "A cluster does not shrink to one node: keep 'nodes' at 3, or restore a backup into a new release"
[ -z "$down" ] || refuse "Shrinking needs all members, and these are down:$down. Start them, or use 'redynamo remove'"
for node in $surplus; do
    redynamo leave "$node" --yes -h "$SET-0.$DOMAIN" || exit
done
