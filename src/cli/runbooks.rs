//! The runbooks of the alerts, embedded so that `redynamo help` and the console need no other files.

macro_rules! pages {
    ($($name:literal),* $(,)?) => {
        /// The name and text of each runbook.
        pub(super) const RUNBOOKS: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../docs/runbooks/", $name, ".md")))),*];
    };
}
pages!(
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
