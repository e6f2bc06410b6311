//! A model of a disk that gives only the minimum guarantees, to sample the states in which a crash could leave it.
//!
//! A file's bytes are durable after its sync, and a directory's entries after the directory's sync. Before that, each block of 512 bytes,
//! each size and each entry may or may not have reached the disk, in any order, and one block may be half written.
//!
//! An *image* is the set of files that one crash leaves.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rand::RngExt;
use rand::rngs::StdRng;

use super::recorder::DiskOperation;

pub(super) const BLOCK: usize = 512;
/// How many random disk states are tried for each moment of a crash.
const RANDOM_IMAGES: usize = 6;

/// One change that a disk applies atomically.
#[derive(Debug, Clone)]
pub(super) enum AtomicChange {
    Block { inode: usize, at: usize, bytes: Vec<u8> },
    Size { inode: usize, bytes: usize },
    Link { name: PathBuf, inode: usize },
    Unlink { name: PathBuf },
    Rename { from: PathBuf, to: PathBuf },
}

impl AtomicChange {
    fn is_of_file(&self, file: usize) -> bool {
        matches!(self, Self::Block { inode, .. } | Self::Size { inode, .. } if *inode == file)
    }

    fn is_of_directory(&self) -> bool {
        !matches!(self, Self::Block { .. } | Self::Size { .. })
    }
}

/// What is durable on the disk, and what may or may not have reached it.
#[derive(Debug, Clone, Default)]
pub(super) struct DiskModel {
    inodes: Vec<Vec<u8>>,
    names: BTreeMap<PathBuf, usize>,
    pub(super) pending: Vec<AtomicChange>,
    /// The directory as the running process sees it, including pending changes. `names` has only the durable entries.
    cached_names: BTreeMap<PathBuf, usize>,
}

impl DiskModel {
    /// Replays one recorded operation on the model.
    pub(super) fn replay(&mut self, operation: &DiskOperation) {
        match operation {
            DiskOperation::Create(path) => match self.cached_names.get(path) {
                Some(inode) => self.pending.push(AtomicChange::Size { inode: *inode, bytes: 0 }),
                None => {
                    let inode = self.inodes.len();
                    self.inodes.push(Vec::new());
                    self.cached_names.insert(path.clone(), inode);
                    self.pending.push(AtomicChange::Link { name: path.clone(), inode });
                }
            },
            DiskOperation::Resize(path, bytes) => {
                let bytes = usize::try_from(*bytes).unwrap();
                self.pending.push(AtomicChange::Size { inode: self.cached_names[path], bytes });
            }
            DiskOperation::Write(path, at, bytes) => {
                self.write(self.cached_names[path], usize::try_from(*at).unwrap(), bytes);
            }
            DiskOperation::Sync(path) => {
                let inode = self.cached_names[path];
                self.make_durable(|change| change.is_of_file(inode));
            }
            DiskOperation::SyncDirectory(_) => self.make_durable(AtomicChange::is_of_directory),
            DiskOperation::Remove(path) => {
                self.cached_names.remove(path);
                self.pending.push(AtomicChange::Unlink { name: path.clone() });
            }
            DiskOperation::Rename(from, to) => {
                let inode = self.cached_names.remove(from).unwrap();
                self.cached_names.insert(to.clone(), inode);
                self.pending.push(AtomicChange::Rename { from: from.clone(), to: to.clone() });
            }
        }
    }

    /// Splits a write at block boundaries into pending changes.
    fn write(&mut self, inode: usize, mut at: usize, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let length = (BLOCK - at % BLOCK).min(bytes.len());
            self.pending.push(AtomicChange::Block { inode, at, bytes: bytes[..length].to_vec() });
            bytes = &bytes[length..];
            at += length;
        }
    }

    /// Makes durable the pending changes that `is_synced` selects, as a sync does.
    fn make_durable(&mut self, is_synced: impl Fn(&AtomicChange) -> bool) {
        let (synced, unsynced): (Vec<_>, Vec<_>) = std::mem::take(&mut self.pending).into_iter().partition(is_synced);
        self.pending = unsynced;
        synced.iter().for_each(|change| self.apply(change));
    }

    fn apply(&mut self, change: &AtomicChange) {
        match change {
            AtomicChange::Block { inode, at, bytes } => {
                let file = &mut self.inodes[*inode];
                file.resize(file.len().max(at + bytes.len()), 0);
                file[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            AtomicChange::Size { inode, bytes } => self.inodes[*inode].resize(*bytes, 0),
            AtomicChange::Link { name, inode } => drop(self.names.insert(name.clone(), *inode)),
            AtomicChange::Unlink { name } => drop(self.names.remove(name)),
            AtomicChange::Rename { from, to } => {
                // If the old name never reached the disk, the rename has no effect.
                if let Some(inode) = self.names.remove(from) {
                    self.names.insert(to.clone(), inode);
                }
            }
        }
    }

    /// The files that result if the pending changes survive as `kept` says.
    pub(super) fn image(&self, kept: impl Fn(usize) -> Survival) -> Image {
        let mut disk = self.clone();
        for (n, change) in self.pending.iter().enumerate() {
            match (kept(n), change) {
                (Survival::Lost, _) => {}
                (Survival::Torn, AtomicChange::Block { inode, at, bytes }) => {
                    let half = bytes[..bytes.len() / 2].to_vec();
                    disk.apply(&AtomicChange::Block { inode: *inode, at: *at, bytes: half });
                }
                _ => disk.apply(change),
            }
        }
        disk.names.iter().map(|(name, inode)| (name.clone(), disk.inodes[*inode].clone())).collect()
    }

    /// The disks that a crash at this moment could leave.
    pub(super) fn images(&self, rng: &mut StdRng) -> Vec<Image> {
        let count = self.pending.len();
        let kept = |is_kept: bool| if is_kept { Survival::Intact } else { Survival::Lost };
        let mut images = vec![self.image(|_| Survival::Lost)];
        for chosen in 0..count {
            // For each change: all up to it, all but it, it alone, and it half written with all others or with the earlier ones.
            images.push(self.image(|n| kept(n <= chosen)));
            images.push(self.image(|n| kept(n != chosen)));
            images.push(self.image(|n| kept(n == chosen)));
            images.push(self.image(|n| if n == chosen { Survival::Torn } else { Survival::Intact }));
            images.push(self.image(|n| if n == chosen { Survival::Torn } else { kept(n < chosen) }));
        }
        if count > 2 {
            for _ in 0..RANDOM_IMAGES {
                let choice: Vec<Survival> = (0..count)
                    .map(|_| {
                        [Survival::Lost, Survival::Intact, Survival::Intact, Survival::Torn][rng.random_range(0..4)]
                    })
                    .collect();
                images.push(self.image(|n| choice[n]));
            }
        }
        images.sort();
        images.dedup();
        images
    }
}

/// What a crash leaves of one pending change.
#[derive(Debug, Clone, Copy)]
pub(super) enum Survival {
    Lost,
    Intact,
    Torn,
}

/// The files on a disk after a crash: paths and contents.
pub(super) type Image = Vec<(PathBuf, Vec<u8>)>;
