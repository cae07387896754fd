//! Derives Sentinel's events from two states of the cluster. Lettuce and rueidis never poll, so every change needs an event.

use redynamo_cluster::{ClusterView, Member};

/// Returns whether a client that asks with or without TLS is sent to TLS ports. It gets the same kind, if any member has that.
pub(super) fn lists_tls(view: &ClusterView, asks_with_tls: bool) -> bool {
    let mut members = view.nodes.values().map(|it| &it.member);
    let is_offered = members.any(|it| it.with_tls_or_plaintext_port(asks_with_tls).is_some());
    asks_with_tls == is_offered
}

/// Returns the member with the port that Sentinel names, or `None` if it does not serve clients with or without `tls`.
pub(super) fn listed(member: &Member, tls: bool, is_master: bool) -> Option<Member> {
    let mut listed = member.with_tls_or_plaintext_port(tls)?;
    let ports = member.sentinel.unwrap_or_default();
    // A firewall may close a data port that the operator has not chosen. That must not cut clients off from the master.
    if ports.data != 0 && (ports.data_serves_master || !is_master) {
        listed.port = ports.data;
    }
    Some(listed)
}

/// The state of the cluster that subscribers were told about.
pub(super) struct Topology {
    /// The master, with the port that these subscribers use.
    pub(super) master: Member,
    /// Whether these subscribers are sent to TLS ports.
    pub(super) tls: bool,
    /// All members, and whether each is up.
    members: Vec<(Member, bool)>,
}

impl Topology {
    pub(super) fn of(view: &ClusterView, master: Member, asks_with_tls: bool) -> Topology {
        let tls = lists_tls(view, asks_with_tls);
        let members = view
            .nodes
            .values()
            .filter(|it| it.member.with_tls_or_plaintext_port(tls).is_some())
            .map(|it| (Member::clone(&it.member), it.live));
        Topology {
            master,
            tls,
            members: members.collect(),
        }
    }

    fn find(&self, member: &Member) -> Option<&(Member, bool)> {
        self.members.iter().find(|(it, _)| is_same(it, member))
    }
}

/// Clients know servers by address, so a member that has moved is another server.
fn is_same(a: &Member, b: &Member) -> bool {
    let ports = |it: &Member| (it.port, it.tls_port, it.sentinel.unwrap_or_default().data);
    (a.id, &a.host, ports(a)) == (b.id, &b.host, ports(b))
}

/// What an event is about. Each node is both a Sentinel and a master or replica.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    SwitchFrom(&'a Member),
    Master(&'a Member),
    Replica(&'a Member),
    Sentinel(&'a Member),
}

/// Returns the channels and subjects of the events that lead from `old` to `new`.
pub(super) fn events_between<'a>(
    old: &'a Topology,
    new: &'a Topology,
) -> Vec<(&'static str, Subject<'a>)> {
    let mut events = Vec::new();
    let has_switched = !is_same(&old.master, &new.master);
    if has_switched {
        if !new
            .members
            .iter()
            .any(|(it, is_up)| it.id == old.master.id && *is_up)
        {
            events.push(("+sdown", Subject::Master(&old.master)));
        }
        events.push(("+switch-master", Subject::SwitchFrom(&old.master)));
    } else if old.master.incarnation != new.master.incarnation {
        events.push(("+reboot", Subject::Master(&new.master)));
    }
    for (member, is_up) in &new.members {
        let (before, is_replica) = (old.find(member), member.id != new.master.id);
        let replica = |channel| is_replica.then_some((channel, Subject::Replica(member)));
        if before.is_none() {
            events.push(("+sentinel", Subject::Sentinel(member)));
        }
        // After a failover, node-redis reacts to `+slave`, but not to `+switch-master`.
        if before.is_none() || has_switched {
            events.extend(replica("+slave"));
        }
        if before.is_some_and(|(it, _)| it.incarnation != member.incarnation) {
            events.extend(replica("+reboot"));
        }
        if before.is_none_or(|(_, was_up)| *was_up) != *is_up {
            let channel = if *is_up { "-sdown" } else { "+sdown" };
            events.extend(replica(channel));
            events.push((channel, Subject::Sentinel(member)));
        }
    }
    // Sentinel has no event for a server that was removed.
    for (member, was_up) in &old.members {
        if *was_up && new.find(member).is_none() {
            events.push(("+sdown", Subject::Replica(member)));
            events.push(("+sdown", Subject::Sentinel(member)));
        }
    }
    events
}
