# shellcheck shell=sh
# Prints the pod numbers of the cluster's members, each with ":true" if it is live. Fails if no node answers.
members() { # host
    layout=$(redynamo layout -h "$1") || return
    echo "$layout" | while read -r node _ live _; do
        case $node in "$SET"-[0-9]*) echo "${node##*-}:$live" ;; esac
    done
}

# The Service may lead to a node that is busy or has just died.
members_by_service() {
    for _ in 1 2 3 4; do
        members "$SERVICE" 2>/dev/null && return
        sleep 1
    done
    members "$SERVICE"
}
