//! The limit of open files. It is raised to fit all clients; failing that, fewer clients are
//! admitted, so that the store and peers keep their descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The file descriptors requested for the store and peers, in addition to those of clients.
const NODE_DESCRIPTORS: u64 = 4096;
/// The file descriptors kept for the store and peers when the open-file limit is too low for all clients. The store alone keeps
/// up to 900 files open.
const LEAST_OWN: u64 = 1536;

/// Raises the limit of open files for `clients`, as far as permitted. Returns how many clients fit.
pub fn allow_clients(clients: u32) -> u32 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let needed = u64::from(clients) + NODE_DESCRIPTORS;
    let allowed = maximum.map_or(needed, |maximum| maximum.min(needed));
    let Some(before) = current.filter(|current| *current < allowed) else {
        return capacity(current, clients);
    };
    let raised = Rlimit {
        current: Some(allowed),
        maximum,
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => {
            tracing::info!(
                "Increased maximum number of open files to {allowed} (it was originally set to {before})"
            );
            capacity(Some(allowed), clients)
        }
        Err(error) => {
            tracing::warn!("Could not raise the open file limit, which stays at {before}: {error}");
            capacity(current, clients)
        }
    }
}

/// Returns how many of `clients` fit within a limit of `files` open files.
fn capacity(files: Option<u64>, clients: u32) -> u32 {
    let capacity = files.map_or(u64::MAX, |files| files - LEAST_OWN.min(files / 2));
    clients
        .min(u32::try_from(capacity).unwrap_or(u32::MAX))
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_limit_reserves_descriptors_for_the_store_and_peers() {
        assert_eq!(
            (capacity(None, 10_000), capacity(Some(14_096), 10_000)),
            (10_000, 10_000)
        );
        assert_eq!(
            (capacity(Some(10_000), 10_000), capacity(Some(4096), 10_000)),
            (8464, 2560)
        );
        assert_eq!(
            (
                capacity(Some(1024), 10_000),
                capacity(Some(1024), 100),
                capacity(Some(0), 100)
            ),
            (512, 100, 1)
        );
    }
}
