//! The runbooks of the alerts, embedded so that `redynamo help` and the console need no other files.

macro_rules! pages {
    ($($name:literal),* $(,)?) => {
        /// The name and text of each runbook.
        pub(super) const RUNBOOKS: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../docs/runbooks/", $name, ".md")))),*];
    };
}
pages!(
    "RedynamoArchiveBehind",
    "RedynamoLinkBehind",
    "RedynamoBackupFailed",
    "RedynamoBackupTooOld",
    "RedynamoCertificateExpiring",
    "RedynamoClockSkew",
    "RedynamoCompactionBacklog",
    "RedynamoDataDamaged",
    "RedynamoDataLimitReached",
    "RedynamoDiskNearlyFull",
    "RedynamoFileDescriptors",
    "RedynamoHintsPilingUp",
    "RedynamoIndexMemory",
    "RedynamoLayoutDisagreement",
    "RedynamoNetworkCut",
    "RedynamoNodeDown",
    "RedynamoNodeSick",
    "RedynamoNodeSilent",
    "RedynamoQuorumAtRisk",
    "RedynamoSlow",
    "RedynamoStoreFailed",
    "RedynamoSyncMissedRows",
    "RedynamoSyncStalled",
    "RedynamoSyncToDiskSlow",
    "RedynamoTooManySiblings",
    "RedynamoWritesFailing",
);

/// The alerts that share the runbook of another.
pub(super) const SHARING: [(&str, &str); 2] = [
    ("RedynamoDiskFillingUp", "RedynamoDiskNearlyFull"),
    ("RedynamoNodeMissing", "RedynamoNodeSilent"),
];

/// Returns the runbook of an alert, whose name may be in any case.
pub(super) fn runbook_of(alert: &str) -> Option<&'static str> {
    let look_up = |table: &[(&str, &'static str)], name: &str| {
        let found = table.iter().find(|it| it.0.eq_ignore_ascii_case(name));
        found.map(|it| it.1)
    };
    look_up(RUNBOOKS, look_up(&SHARING, alert).unwrap_or(alert))
}
