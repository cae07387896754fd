//! Process and machine statistics from the kernel and the allocator.
//!
//! Kernel values are parsed from `/proc`, which avoids FFI. A missing or malformed value is 0.

use std::env::consts::{ARCH, OS};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, getrlimit};
use tikv_jemalloc_ctl::{Access, AsName, arenas, epoch, stats};

use redynamo_commands::core::facts::{CpuFacts, MemoryFacts};

/// Entries of the auxiliary vector: see `getauxval(3)`.
const AT_PAGESZ: u64 = 6;
const AT_CLKTCK: u64 = 17;

static PAGE_BYTES: LazyLock<u64> = LazyLock::new(|| auxiliary(AT_PAGESZ, 4096));
static TICK_US: LazyLock<u64> = LazyLock::new(|| 1_000_000 / auxiliary(AT_CLKTCK, 100).max(1));

/// The resource usage of this process.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Process {
    pub system_us: u64,
    pub user_us: u64,
    /// Resident memory, in bytes.
    pub resident: u64,
    /// Address space, in bytes.
    pub virtual_memory: u64,
    pub open_fds: u64,
    /// The limit on open file descriptors.
    pub max_fds: u64,
    /// The process start time, in seconds since the Unix epoch.
    pub started_s: f64,
}

impl Process {
    pub fn read() -> Process {
        let (page, tick_us) = (*PAGE_BYTES, *TICK_US);
        let stat = text("/proc/self/stat");
        let [user, system, started] = stat_fields(&stat);
        let statm = text("/proc/self/statm");
        let mut pages = statm.split_whitespace().map(number);
        let booted_s = text("/proc/stat")
            .lines()
            .find_map(|line| line.strip_prefix("btime ").map(number));
        Process {
            user_us: user.saturating_mul(tick_us),
            system_us: system.saturating_mul(tick_us),
            virtual_memory: pages.next().unwrap_or_default().saturating_mul(page),
            resident: pages.next().unwrap_or_default().saturating_mul(page),
            open_fds: open_fds(),
            max_fds: max_fds(),
            started_s: booted_s.map_or(0.0, |booted| {
                booted as f64 + (started * tick_us) as f64 / 1e6
            }),
        }
    }
}

/// The processor time of this process.
pub fn cpu() -> CpuFacts {
    let [user, system, _] = stat_fields(&text("/proc/self/stat"));
    CpuFacts {
        system_us: system.saturating_mul(*TICK_US),
        user_us: user.saturating_mul(*TICK_US),
    }
}

pub(crate) fn open_fds() -> u64 {
    const FOLDER: &str = "/proc/self/fd";
    // Since Linux 6.2 the folder's size is the count. Listing it takes a microsecond for each connection.
    let size = fs::metadata(FOLDER).map_or(0, |it| it.len());
    let listed = || fs::read_dir(FOLDER).map_or(0, |entries| entries.count() as u64);
    if size > 0 { size } else { listed() }
}

/// The limit on open file descriptors.
pub(crate) fn max_fds() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(0)
}

/// Bytes of memory that this process may use: the machine's, or those of its control group if that is less.
pub(crate) fn total_memory() -> u64 {
    let machine = Some(meminfo(&text("/proc/meminfo"))).filter(|bytes| *bytes > 0);
    let group = group_memory(Path::new("/sys/fs/cgroup"), &text("/proc/self/cgroup"));
    machine.into_iter().chain(group).min().unwrap_or(0)
}

/// Returns the lowest memory limit of the cgroups in `groups` (the text of `/proc/self/cgroup`) and their ancestors, mounted at
/// `root`. See cgroups(7).
fn group_memory(root: &Path, groups: &str) -> Option<u64> {
    let limits = groups.lines().flat_map(|line| {
        let (kinds, group) = line
            .split_once(':')
            .and_then(|(_, rest)| rest.split_once(':'))
            .unwrap_or_default();
        // cgroup v2 has one hierarchy, and v1 has one per controller. In a container, the listed path may not exist because the
        // container's own cgroup is mounted at `root`; checking all ancestors covers that case.
        let (tree, names): (&str, &[&str]) = match kinds {
            "" => ("", &["memory.max", "memory.high"]),
            kinds if kinds.split(',').any(|kind| kind == "memory") => {
                ("memory", &["memory.limit_in_bytes"])
            }
            _ => ("", &[]),
        };
        let above = Path::new(group.trim_start_matches('/')).ancestors();
        let files = above.flat_map(move |group| {
            names
                .iter()
                .map(move |name| Path::new(tree).join(group).join(name))
        });
        files.filter_map(|file| {
            let limit = fs::read_to_string(root.join(file)).ok()?;
            limit.trim().parse::<u64>().ok()
        })
    });
    limits.filter(|limit| *limit > 0).min()
}

/// Bytes of this process that are in memory.
pub(crate) fn resident() -> u64 {
    let statm = text("/proc/self/statm");
    let pages = statm.split_whitespace().nth(1).map(number);
    pages.unwrap_or_default() * *PAGE_BYTES
}

/// Kernel, release and architecture: `Linux 6.1.0 x86_64`.
pub(crate) fn os() -> String {
    let kind = text("/proc/sys/kernel/ostype");
    let kind = if kind.is_empty() { OS } else { kind.trim() };
    let release = text("/proc/sys/kernel/osrelease");
    format!("{kind} {} {ARCH}", release.trim())
}

/// Wall time since the epoch; a clock set before it counts as the epoch.
pub(crate) fn wall() -> std::time::Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Bytes that the program has allocated.
pub fn allocated() -> u64 {
    // jemalloc refreshes its statistics only when its epoch advances.
    let _ = epoch::advance();
    stats::allocated::read().unwrap_or_default() as u64
}

/// Returns the allocator's statistics. The caller fills in the other fields (peak, startup, limit, clients, dataset).
pub(crate) fn allocator() -> MemoryFacts {
    let used = allocated();
    MemoryFacts {
        used,
        active: stats::active::read().unwrap_or_default() as u64,
        resident: stats::resident::read().unwrap_or_default() as u64,
        allocator: allocator_name(),
        ..MemoryFacts::default()
    }
}

/// Formats the allocator's statistics as text.
pub(crate) fn allocator_report() -> String {
    let facts = allocator();
    let more = [
        ("metadata", stats::metadata::read()),
        ("mapped", stats::mapped::read()),
        ("retained", stats::retained::read()),
    ];
    let mut report = format!(
        "{}\narenas: {}\nallocated: {}\nactive: {}\nresident: {}\n",
        facts.allocator,
        arenas::narenas::read().unwrap_or_default(),
        facts.used,
        facts.active,
        facts.resident
    );
    for (name, value) in more {
        report.push_str(&format!("{name}: {}\n", value.unwrap_or_default()));
    }
    report
}

/// Makes jemalloc return unused pages to the system, by setting the decay time to 0 and restoring it.
pub(crate) fn purge() {
    for arena in 0..arenas::narenas::read().unwrap_or_default() {
        for kind in ["dirty", "muzzy"] {
            let name = format!("arena.{arena}.{kind}_decay_ms\0");
            let key = name.as_str().name();
            // The update fails for a jemalloc arena that was never used.
            if let Ok(before) = Access::<isize>::update(key, 0) {
                let _ = key.write(before);
            }
        }
    }
}

fn allocator_name() -> String {
    let version = tikv_jemalloc_ctl::version::read().unwrap_or("unknown");
    format!("jemalloc-{}", version.split('-').next().unwrap_or(version))
}

/// Reads a file, or returns an empty string on failure.
fn text(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn number(word: &str) -> u64 {
    word.parse().unwrap_or_default()
}

/// Returns user, system and start time in ticks (fields 14, 15 and 22). Parsing starts after the process name, which may contain
/// any character.
fn stat_fields(stat: &str) -> [u64; 3] {
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    [11, 12, 19].map(|at| fields.get(at).map_or(0, |word| number(word)))
}

/// Returns the first number on the line that starts with `label`, or 0.
fn number_after(label: &str, text: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    line.and_then(|rest| rest.split_whitespace().next())
        .map_or(0, number)
}

fn meminfo(text: &str) -> u64 {
    number_after("MemTotal:", text).saturating_mul(1024)
}

/// Reads an entry of the auxiliary vector, or returns `otherwise`.
fn auxiliary(wanted: u64, otherwise: u64) -> u64 {
    const WORD: usize = size_of::<usize>();
    let raw = fs::read("/proc/self/auxv").unwrap_or_default();
    let number = |word: [u8; WORD]| usize::from_ne_bytes(word) as u64;
    let (entries, _) = raw.as_chunks::<WORD>().0.as_chunks::<2>();
    let found = entries.iter().find(|[key, _]| number(*key) == wanted);
    found.map_or(otherwise, |[_, value]| number(*value))
}

/// The wall clock, in milliseconds since the epoch.
pub fn now_ms() -> u64 {
    wall().as_millis() as u64
}

/// Returns 40 random hex digits.
pub(crate) fn run_id() -> String {
    let mut random = [0u8; 20];
    // Without randomness the id is all zeros, which is acceptable because it is only informational.
    let _ = getrandom::fill(&mut random);
    random.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_despite_parentheses_and_spaces_in_the_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 100 0 0 0 11 12 0 0 20 0 9 0 345 1000 200";
        assert_eq!(stat_fields(stat), [11, 12, 345]);
        assert_eq!(stat_fields("garbage"), [0, 0, 0]);
    }

    #[test]
    fn proc_meminfo_is_parsed_and_malformed_text_gives_zero() {
        assert_eq!(
            meminfo("MemTotal:       16384 kB\nMemFree: 1 kB\n"),
            16 * 1024 * 1024
        );
        assert_eq!((meminfo(""), meminfo("MemTotal: lots")), (0, 0));
    }

    #[test]
    fn the_lowest_memory_limit_of_a_cgroup_and_its_ancestors_applies() {
        let root = tempfile::tempdir().unwrap();
        let limit = |file: &str, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        let found = |groups: &str| group_memory(root.path(), groups);
        assert_eq!(found("0::/system.slice/redynamo.service\n"), None);
        limit("system.slice/memory.max", "max\n");
        limit("system.slice/redynamo.service/memory.max", "3000\n");
        limit("system.slice/redynamo.service/memory.high", "max\n");
        limit("system.slice/other.service/memory.max", "1\n");
        assert_eq!(found("0::/system.slice/redynamo.service\n"), Some(3000));
        limit("system.slice/memory.high", "2000\n");
        assert_eq!(found("0::/system.slice/redynamo.service\n"), Some(2000));
        limit("memory/memory.limit_in_bytes", "500\n");
        assert_eq!(
            found("4:cpu,cpuacct:/a\n3:memory:/docker/b\n0::/\n"),
            Some(500),
            "the first version, in a container"
        );
        assert_eq!(
            (found(""), found("garbage"), found("0::/../x\n")),
            (None, None, None)
        );
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn process_statistics_report_plausible_memory_open_files_and_start_time() {
        let process = Process::read();
        assert!(process.resident > 0 && process.virtual_memory >= process.resident);
        assert!(process.open_fds > 0 && process.open_fds <= process.max_fds);
        let limit = number_after("Max open files", &text("/proc/self/limits"));
        assert_eq!(process.max_fds, limit);
        assert!(process.started_s > 0.0 && process.started_s < wall().as_secs_f64() + 2.0);
        assert!(total_memory() > process.resident);
        assert!(os().starts_with("Linux "));
    }

    #[test]
    fn the_allocator_reports_statistics_and_purge_restores_its_decay_time() {
        let facts = allocator();
        assert!(facts.used > 0 && facts.active >= facts.used);
        assert!(
            facts.allocator.starts_with("jemalloc-5"),
            "{}",
            facts.allocator
        );
        let dirty = || -> isize { "arena.0.dirty_decay_ms\0".name().read().unwrap() };
        let before = dirty();
        purge();
        assert_eq!(dirty(), before);
        assert!(allocator_report().contains("\nresident: "));
    }
}
