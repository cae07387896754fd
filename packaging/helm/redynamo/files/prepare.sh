# shellcheck shell=sh
# A volume outlasts shrinking, but the node that has left it cannot return. Its directory is set aside, so that a new node joins.
# This runs once for a pod, so a node that has just left stays out when its container restarts. The first three never leave.
number=${REDYNAMO_NODE_NAME##*-}
[ "$number" -ge 3 ] && [ -d "$REDYNAMO_DIR" ] && all=$(members_by_service) && [ -n "$all" ] || exit 0
for member in $all; do
    [ "${member%:*}" != "$number" ] || exit 0
done
echo "$REDYNAMO_NODE_NAME is no member any more: its former directory is now /data/left-$POD_UID"
mv "$REDYNAMO_DIR" "/data/left-$POD_UID"
