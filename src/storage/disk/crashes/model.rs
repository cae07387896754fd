//! A model of a file system that gives only POSIX's durability guarantees.
//!
//! - A file's contents and length are durable once the file is synced, and its name once its directory is synced.
//! - A power cut keeps any subset of the unsynced sectors and directory changes. A file may have any length between its old and
//!   its new one. Sector writes and renames are atomic.
//! - After a failed sync the data stays readable, but no later sync writes it, as on Linux.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use super::trace::{Call, Name};
use redynamo_base::rng::Rng;

const SECTOR: usize = 512;
/// The largest file whose contents are loaded. Only fjall's unused journal is larger, and it is all zeros.
const MOST_BYTES: u64 = 1 << 20;

/// An index into [`ModelDisk::nodes`].
type Inode = usize;
type Names = BTreeMap<String, Inode>;
/// Directory entries that are set or removed atomically.
type NameChange = Vec<(String, Option<Inode>)>;

/// A directory tree, with both its visible and its durable state.
pub(super) struct ModelDisk {
    root: PathBuf,
    /// All files and directories. Index 0 is the root.
    nodes: Vec<Node>,
    open: BTreeMap<u64, Descriptor>,
}

enum Node {
    File(ModelFile),
    Dir(ModelDir),
}

struct Descriptor {
    inode: Inode,
    position: usize,
    path: String,
    is_deleted: bool,
}

/// File contents: `bytes`, padded with zeros to `len`.
#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    len: usize,
}

#[derive(Default)]
struct ModelFile {
    seen: Content,
    safe: Content,
    dirty: BTreeSet<usize>,
    /// The file's minimum length since the last sync.
    shortest: usize,
}

#[derive(Default)]
struct ModelDir {
    seen: Names,
    safe: Names,
    pending: Vec<NameChange>,
}

impl Content {
    fn read(path: &Path) -> Content {
        let (file, mut bytes) = (fs::File::open(path).unwrap(), Vec::new());
        let len = file.metadata().unwrap().len();
        if len <= MOST_BYTES {
            (&file).read_to_end(&mut bytes).unwrap();
        }
        let len = len as usize;
        Content { bytes, len }
    }

    fn write(&mut self, at: usize, bytes: &[u8]) {
        let end = at + bytes.len();
        let zeros = vec![0; end.saturating_sub(self.bytes.len())];
        self.bytes.extend_from_slice(&zeros);
        self.bytes[at..end].copy_from_slice(bytes);
        self.len = self.len.max(end);
    }

    fn set_len(&mut self, len: usize) {
        self.bytes.truncate(len);
        self.len = len;
    }
}

impl ModelFile {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        self.seen.write(at, bytes);
        self.dirty
            .extend(at / SECTOR..(at + bytes.len()).div_ceil(SECTOR));
    }

    fn set_len(&mut self, len: usize) {
        self.seen.set_len(len);
        self.shortest = self.shortest.min(len);
    }

    /// Returns the contents after a power cut in which each unsynced change survives with probability `chance`.
    fn after_power_cut(&self, chance: f64, rng: &mut Rng) -> Content {
        let mut content = self.safe.clone();
        if rng.chance(chance) {
            content.set_len(self.shortest);
        }
        let (old, new) = (content.len, self.seen.len);
        for sector in self.dirty.iter().filter(|_| rng.chance(chance)) {
            let bytes = self.seen.bytes.get(sector * SECTOR..).unwrap_or_default();
            content.write(sector * SECTOR, &bytes[..bytes.len().min(SECTOR)]);
        }
        let len = match (rng.chance(chance), rng.chance(chance)) {
            (true, true) => new,
            (false, false) => old,
            _ => old.min(new) + rng.below(old.abs_diff(new) as u64 + 1) as usize,
        };
        content.set_len(len);
        content
    }

    fn sync(&mut self) {
        self.safe = self.after_power_cut(1.0, &mut Rng::new(0));
        self.dirty.clear();
        self.shortest = self.seen.len;
    }
}

impl ModelDir {
    fn change(&mut self, change: NameChange) {
        rename(&mut self.seen, &change);
        self.pending.push(change);
    }

    fn after_power_cut(&self, chance: f64, rng: &mut Rng) -> Names {
        let mut names = self.safe.clone();
        let kept = self.pending.iter().filter(|_| rng.chance(chance));
        kept.for_each(|change| rename(&mut names, change));
        names
    }

    fn sync(&mut self) {
        self.safe = self.seen.clone();
        self.pending.clear();
    }
}

fn rename(names: &mut Names, change: &NameChange) {
    for (name, inode) in change {
        match inode {
            Some(inode) => names.insert(name.clone(), *inode),
            None => names.remove(name),
        };
    }
}

impl ModelDisk {
    /// Loads the tree below `root` and treats all of it as synced.
    pub(crate) fn from_dir(root: &Path) -> ModelDisk {
        let mut disk = ModelDisk {
            root: root.to_owned(),
            nodes: Vec::new(),
            open: BTreeMap::new(),
        };
        disk.load(root);
        disk
    }

    fn load(&mut self, path: &Path) -> Inode {
        if path.is_file() {
            let seen = Content::read(path);
            return self.add(Node::File(ModelFile {
                safe: seen.clone(),
                shortest: seen.len,
                seen,
                dirty: BTreeSet::new(),
            }));
        }
        let dir = self.add(Node::Dir(ModelDir::default()));
        for name in names_in(path) {
            let inode = self.load(&path.join(&name));
            self.dir(dir).seen.insert(name, inode);
        }
        self.dir(dir).sync();
        dir
    }

    /// Applies a system call. Returns whether it changed anything below the root.
    pub(crate) fn apply(&mut self, call: &Call) -> bool {
        self.try_apply(call).unwrap_or(false)
    }

    /// Applies a system call and returns whether it changed anything; `None` if it concerns a file outside the modelled tree.
    fn try_apply(&mut self, call: &Call) -> Option<bool> {
        match call {
            Call::Open {
                name,
                fd,
                creates,
                truncates,
            } => return self.open(name, *fd, *creates, *truncates),
            Call::Close(fd) => return self.open.remove(fd).map(|_| false),
            Call::Seek(fd, to) => {
                self.open.get_mut(fd)?.position = *to;
                return Some(false);
            }
            Call::Write(fd, at, bytes) => {
                let position = &mut self.open.get_mut(fd)?.position;
                let at = at.unwrap_or_else(|| std::mem::replace(position, *position + bytes.len()));
                self.file(*fd)?.write(at, bytes);
            }
            Call::Truncate(fd, len) => self.file(*fd)?.set_len(*len),
            Call::Sync(fd) => match &mut self.nodes[self.open.get(fd)?.inode] {
                Node::File(file) => file.sync(),
                Node::Dir(dir) => dir.sync(),
            },
            Call::Failed { sync_of } => self.file((*sync_of)?)?.dirty.clear(),
            Call::Rename(from, to) => {
                let ((dir, from), (other, to)) =
                    (self.parent_and_name(from)?, self.parent_and_name(to)?);
                assert_eq!(dir, other, "the model renames only within a directory");
                let inode = self.dir(dir).seen[&from];
                self.dir(dir).change(vec![(from, None), (to, Some(inode))]);
            }
            Call::Remove(name) => {
                let (dir, name) = self.parent_and_name(name)?;
                let inode = self.dir(dir).seen[&name];
                self.dir(dir).change(vec![(name, None)]);
                let holders = self.open.values_mut().filter(|it| it.inode == inode);
                holders.for_each(|descriptor| descriptor.is_deleted = true);
            }
            Call::MakeDir(name) => drop(self.create(name, Node::Dir(ModelDir::default()))?),
            Call::Note(_) => return None,
        }
        Some(true)
    }

    fn open(&mut self, name: &Name, fd: u64, creates: bool, truncates: bool) -> Option<bool> {
        let (from, path) = self.base_and_relative_path(name)?;
        let found = self.find(from, path);
        assert!(found.is_some() || creates, "the model lacks {name:?}");
        let descriptor = Descriptor {
            inode: found.or_else(|| self.create(name, Node::File(ModelFile::default())))?,
            position: 0,
            path: format!("/{}", path.display()),
            is_deleted: false,
        };
        self.open.insert(fd, descriptor);
        if truncates {
            self.file(fd)?.set_len(0);
        }
        Some(found.is_none() || truncates)
    }

    fn create(&mut self, name: &Name, node: Node) -> Option<Inode> {
        let (dir, name) = self.parent_and_name(name)?;
        let inode = self.add(node);
        self.dir(dir).change(vec![(name, Some(inode))]);
        Some(inode)
    }

    fn add(&mut self, node: Node) -> Inode {
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Resolves a name to a starting directory and a path relative to it.
    fn base_and_relative_path<'a>(&self, Name(fd, path): &'a Name) -> Option<(Inode, &'a Path)> {
        match Path::new(path).strip_prefix(&self.root) {
            Ok(rest) => Some((0, rest)),
            Err(_) => Some((self.open.get(fd.as_ref()?)?.inode, Path::new(path))),
        }
    }

    fn find(&mut self, from: Inode, path: &Path) -> Option<Inode> {
        let mut names = path.iter();
        names.try_fold(from, |dir, name| {
            self.dir(dir).seen.get(name.to_str()?).copied()
        })
    }

    /// Resolves a path to its parent directory and file name.
    fn parent_and_name(&mut self, name: &Name) -> Option<(Inode, String)> {
        let (from, path) = self.base_and_relative_path(name)?;
        let dir = self.find(from, path.parent()?)?;
        Some((dir, path.file_name()?.to_str()?.to_owned()))
    }

    fn dir(&mut self, inode: Inode) -> &mut ModelDir {
        match &mut self.nodes[inode] {
            Node::Dir(dir) => dir,
            Node::File(_) => panic!("a file is used as a directory"),
        }
    }

    fn file(&mut self, fd: u64) -> Option<&mut ModelFile> {
        match &mut self.nodes[self.open.get(&fd)?.inode] {
            Node::File(file) => Some(file),
            Node::Dir(_) => None,
        }
    }

    /// The path by which a descriptor was opened.
    pub(crate) fn path(&self, fd: u64) -> &str {
        self.open.get(&fd).map_or("", |descriptor| &descriptor.path)
    }

    /// Returns a deleted file that is still open and thus occupies disk space.
    pub(crate) fn deleted_but_open(&self) -> Option<&str> {
        let held = self.open.values().find(|descriptor| descriptor.is_deleted);
        held.map(|descriptor| descriptor.path.as_str())
    }

    /// Closes all descriptors, as at process exit.
    pub(crate) fn close_all(&mut self) {
        self.open.clear();
    }

    /// Writes to the directory `to` a random state that a power cut could leave.
    pub(crate) fn write_after_a_power_cut(&self, to: &Path, rng: &mut Rng) {
        let mut chance = || *rng.pick(&[0.0, 0.5, 0.9, 1.0]).unwrap();
        self.write_out(0, to, (chance(), chance()), rng);
    }

    /// Writes out a subtree. `chances` are the probabilities that unsynced directory entries and file data survive.
    fn write_out(&self, inode: Inode, to: &Path, chances: (f64, f64), rng: &mut Rng) {
        match &self.nodes[inode] {
            Node::File(file) => {
                let content = file.after_power_cut(chances.1, rng);
                let mut file = fs::File::create(to).unwrap();
                file.write_all(&content.bytes).unwrap();
                file.set_len(content.len as u64).unwrap();
            }
            Node::Dir(dir) => {
                fs::create_dir(to).unwrap();
                // Sort by creation order to stay deterministic, since some file names are random.
                let mut names = Vec::from_iter(dir.after_power_cut(chances.0, rng));
                names.sort_by_key(|(_, inode)| *inode);
                for (name, inode) in names {
                    self.write_out(inode, &to.join(name), chances, rng);
                }
            }
        }
    }

    /// Asserts that the model's visible state matches the real directory.
    pub(crate) fn assert_is_like(&self, root: &Path) {
        self.compare(0, root);
    }

    fn compare(&self, inode: Inode, path: &Path) {
        match &self.nodes[inode] {
            Node::File(ModelFile { seen, .. }) => {
                let real = Content::read(path);
                let is_alike = real.len == seen.len && real.bytes.starts_with(&seen.bytes);
                assert!(is_alike, "the model is wrong about {}", path.display());
            }
            Node::Dir(dir) => {
                let names: BTreeSet<_> = dir.seen.keys().cloned().collect();
                assert_eq!(names, names_in(path), "the model of {}", path.display());
                for (name, inode) in &dir.seen {
                    self.compare(*inode, &path.join(name));
                }
            }
        }
    }
}

fn names_in(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries
        .map(|entry| entry.file_name().into_string().unwrap())
        .collect()
}
