//! The Unix socket's file: created at startup, monitored while the node runs, and removed at shutdown.
//!
//! A listening socket survives when its file is removed or replaced, but no client can connect any more. So the node checks that the file
//! at the path is still its own. If it is not, the node listens again as soon as the path is free. It never replaces the socket of another
//! process that answers.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::{UnixListener, UnixSocket, UnixStream};

/// How long another process that listens on the path may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Connections that may wait to be accepted: as many as the kernel allows (`net.core.somaxconn`).
const BACKLOG_MAX: u32 = i32::MAX.unsigned_abs();

/// The identity of a file, independent of its path: device and inode.
type FileId = (u64, u64);

/// A socket's path, and which file there is ours.
#[derive(Debug)]
pub(in crate::api) struct SocketFile {
    path: PathBuf,
    mode: u32,
    ours: Option<FileId>,
    /// The file that the last check found to be stale, that is, left by a dead process.
    stale: Option<FileId>,
}

impl SocketFile {
    /// Listens at `path`. A stale socket file is replaced, but one on which another process answers is an error.
    pub(in crate::api) async fn bind(path: PathBuf, mode: u32) -> Result<(Self, UnixListener), Error> {
        let mut this = Self { path, mode, ours: None, stale: None };
        if this.find().await?.is_some() {
            this.clear()?;
        }
        let listener = this.listen()?;
        Ok((this, listener))
    }

    pub(in crate::api) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file at the path is still the one that this node created, so that clients reach it.
    pub(super) fn is_ours(&self) -> bool {
        self.ours.is_some() && identity(&self.path).ok() == self.ours
    }

    /// Listens again if the path is free. A stale file is removed only once two calls in a row have found it, and the first of them
    /// returns `None`. That is so that a process that is just about to listen keeps its file.
    pub(super) async fn rebind(&mut self) -> Result<Option<UnixListener>, Error> {
        let found = self.find().await?;
        if found.is_some() && found != self.stale {
            self.stale = found;
            return Ok(None);
        }
        self.stale = None;
        if found.is_some() {
            self.clear()?;
        }
        self.listen().map(Some)
    }

    /// Removes the file if it is ours: a successor may have put its own there already.
    pub(in crate::api) fn remove_if_ours(&self) {
        if self.is_ours() {
            let _ = fs::remove_file(&self.path);
        }
    }

    /// The stale socket file at the path, or `None` if the path is free. Anything else at the path is an error.
    async fn find(&self) -> Result<Option<FileId>, Error> {
        let path = &self.path;
        let found = match fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.failed("look at", error)),
            Ok(file) if !file.file_type().is_socket() => return Err(Error::NotASocket { path: path.clone() }),
            Ok(file) => (file.dev(), file.ino()),
        };
        match tokio::time::timeout(ANSWER_TIMEOUT, UnixStream::connect(path)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(Some(found)),
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => Err(self.failed("connect to", error)),
            // It answered, or it is too busy to.
            _ => Err(Error::InUse { path: path.clone() }),
        }
    }

    /// Removes a stale socket file.
    fn clear(&self) -> Result<(), Error> {
        tracing::info!(path = %self.path.display(), "replacing the socket file of a process that is gone");
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.failed("remove the stale file of", error))
            }
            _ => Ok(()),
        }
    }

    /// Sets the file's mode before the socket listens. Otherwise the umask would briefly decide who can connect.
    fn listen(&mut self) -> Result<UnixListener, Error> {
        let socket = UnixSocket::new_stream().and_then(|socket| socket.bind(&self.path).map(|()| socket));
        let socket = socket.map_err(|error| self.failed("listen on", error))?;
        let mode = Permissions::from_mode(self.mode);
        fs::set_permissions(&self.path, mode).map_err(|error| self.failed("set the mode of", error))?;
        let listener = socket.listen(BACKLOG_MAX).map_err(|error| self.failed("listen on", error))?;
        self.ours = Some(identity(&self.path).map_err(|error| self.failed("look at", error))?);
        Ok(listener)
    }

    fn failed(&self, doing: &'static str, source: io::Error) -> Error {
        Error::Io { doing, path: self.path.clone(), source }
    }
}

fn identity(path: &Path) -> io::Result<FileId> {
    let file = fs::symlink_metadata(path)?;
    Ok((file.dev(), file.ino()))
}

/// Why the socket cannot be listened on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another process answers there.
    #[error("{}: another process listens on this socket; stop it or set another [socket] path", path.display())]
    InUse {
        /// The socket file.
        path: PathBuf,
    },
    /// Something that is no socket is in the way.
    #[error("{}: is not a socket and is left alone; move it away or set another [socket] path", path.display())]
    NotASocket {
        /// The file in the way.
        path: PathBuf,
    },
    /// The operating system refused something.
    #[error("cannot {doing} the socket {}: {source}; is [socket] path in a directory this user may write?", path.display())]
    Io {
        /// What was tried.
        doing: &'static str,
        path: PathBuf,
        /// What it said.
        source: io::Error,
    },
}
