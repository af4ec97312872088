//! Binds and connects to the control socket, through which local processes talk to a node (a
//! running evalmesh instance).
//!
//! It is a Unix socket that only its owner can open, in the data directory of the node. Where that
//! is impossible (Windows, a path of more than about 100 bytes, some network file systems) the node
//! listens on a loopback port. A private file in the data directory then holds the port and a
//! secret, which clients must send.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
#[cfg(unix)]
use tokio::net::{UnixListener, UnixStream};

use crate::id::Digest;
use crate::node::clock;
use crate::node::node_key::write_private;

const SOCKET: &str = "node.sock";
const PORT_FILE: &str = "node.port";
/// The shortest limit for the path of a Unix socket: that of macOS.
#[cfg(unix)]
const MAX_SOCKET_PATH: usize = 103;

/// A stream to or from a client.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A listening control socket. Its file is removed on drop.
pub(super) struct Listener {
    kind: Kind,
    /// The Unix socket, or the file with the port and the secret.
    file: PathBuf,
    /// What clients must send first, if file permissions do not protect the socket.
    pub(super) secret: Option<[u8; 32]>,
}

enum Kind {
    #[cfg(unix)]
    Unix(UnixListener),
    Tcp(TcpListener),
}

impl Listener {
    /// Listens in this data directory. The caller holds the directory's lock, so an existing socket
    /// or port file is stale and is removed.
    pub(super) fn bind(data_dir: &Path) -> io::Result<Self> {
        for old in [SOCKET, PORT_FILE] {
            remove_if_exists(&data_dir.join(old))?;
        }
        #[cfg(unix)]
        if let Some(listener) = Self::bind_unix(data_dir)? {
            return Ok(listener);
        }
        Self::bind_tcp(data_dir)
    }

    /// `None` if no Unix socket is possible in this directory.
    #[cfg(unix)]
    fn bind_unix(data_dir: &Path) -> io::Result<Option<Self>> {
        use std::os::unix::fs::PermissionsExt;

        let file = data_dir.join(SOCKET);
        if file.as_os_str().len() > MAX_SOCKET_PATH {
            return Ok(None);
        }
        let Ok(listener) = UnixListener::bind(&file) else { return Ok(None) };
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        Ok(Some(Self { kind: Kind::Unix(listener), file, secret: None }))
    }

    fn bind_tcp(data_dir: &Path) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        // The bytes come from the operating system's generator, not from the time.
        let secret: [u8; 32] = clock::random()?;
        let file = data_dir.join(PORT_FILE);
        // `Digest` is used only for its hexadecimal format.
        write_private(&file, &format!("{port} {}", Digest::from_bytes(secret)))?;
        Ok(Self { kind: Kind::Tcp(TcpListener::from_std(listener)?), file, secret: Some(secret) })
    }

    /// The next client, with its process id if the system tells it.
    pub(super) async fn accept(&self) -> io::Result<(Box<dyn Stream>, Option<u32>)> {
        match &self.kind {
            #[cfg(unix)]
            Kind::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                // A process of another PID namespace may have the id 0.
                let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|it| *it > 0);
                Ok((Box::new(stream), pid.map(i32::cast_unsigned)))
            }
            Kind::Tcp(listener) => Ok((Box::new(listener.accept().await?.0), None)),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // If this fails, the next start replaces the file.
        let _ = fs::remove_file(&self.file);
    }
}

/// Whether an earlier node has ended without closing its socket. The caller holds the lock.
pub(super) fn is_left_over(data_dir: &Path) -> bool {
    [SOCKET, PORT_FILE].iter().any(|name| data_dir.join(name).exists())
}

/// Connects to the node of this data directory. Returns the secret to send, if one is needed.
pub(super) async fn connect(data_dir: &Path) -> io::Result<(Box<dyn Stream>, Option<[u8; 32]>)> {
    #[cfg(unix)]
    {
        let file = data_dir.join(SOCKET);
        if file.as_os_str().len() <= MAX_SOCKET_PATH && file.exists() {
            return Ok((Box::new(UnixStream::connect(file).await?), None));
        }
    }
    let text = fs::read_to_string(data_dir.join(PORT_FILE))?;
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{PORT_FILE} is damaged"));
    let (port, secret) = text.trim().split_once(' ').ok_or_else(damaged)?;
    let port: u16 = port.parse().map_err(|_| damaged())?;
    let secret: Digest = secret.parse().map_err(|_| damaged())?;
    Ok((Box::new(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?), Some(*secret.as_bytes())))
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
