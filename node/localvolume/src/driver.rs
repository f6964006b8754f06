//! The driver's sockets.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_csi::registration::registration_server::RegistrationServer;
use skep_csi::v1::controller_server::ControllerServer;
use skep_csi::v1::node_server::NodeServer;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Server;

/// The driver's name. The control plane has it too (`control/registry/src/volume_binding.rs`).
pub const NAME: &str = "local.csi.skep.io";

/// Settings of the driver.
#[derive(Clone, Debug)]
pub struct Options {
    /// The Node's name, which is also the topology of its volumes.
    pub node_name: String,
    /// The directory of the volumes.
    pub volumes_dir: PathBuf,
    /// The kubelet's directory, with `plugins` and `plugins_registry`.
    pub root_dir: PathBuf,
}

/// Why the driver does not run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A directory or a socket cannot be created.
    #[error("cannot create {path:?}")]
    File {
        /// The directory or the socket.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A server ended early.
    #[error("gRPC server failed")]
    Server(#[from] tonic::transport::Error),
}

/// The state of all services.
#[derive(Clone)]
pub(crate) struct Driver {
    pub(crate) options: Arc<Options>,
    pub(crate) socket: Arc<PathBuf>,
    /// Held while a volume is created or expanded.
    pub(crate) creating: Arc<Mutex<()>>,
}

/// Runs the driver until `stop`.
///
/// # Errors
/// The directories are not writable, or the path of a socket is longer than 107 bytes.
pub async fn serve(options: Options, stop: CancellationToken) -> Result<(), Error> {
    let volumes_dir = options.volumes_dir.clone();
    // Each volume is writable for all users, so only its pod may reach it.
    let created = fs::create_dir_all(&volumes_dir)
        .and_then(|()| fs::set_permissions(&volumes_dir, fs::Permissions::from_mode(0o700)));
    created.map_err(|source| Error::File {
        path: volumes_dir,
        source,
    })?;
    let socket = options.root_dir.join("plugins").join(NAME).join("csi.sock");
    let registry = options
        .root_dir
        .join("plugins_registry")
        .join(format!("{NAME}.sock"));
    let driver = Driver {
        options: Arc::new(options),
        socket: Arc::new(socket.clone()),
        creating: Arc::default(),
    };
    // The kubelet connects to the driver's socket as soon as it sees the registration socket.
    let listener = listen(&socket)?;
    let registrations = listen(&registry)?;
    let serving = Server::builder()
        .add_service(ControllerServer::new(driver.clone()))
        .add_service(NodeServer::new(driver.clone()))
        .serve_with_incoming_shutdown(
            UnixListenerStream::new(listener),
            stop.clone().cancelled_owned(),
        );
    let registering = Server::builder()
        .add_service(RegistrationServer::new(driver))
        .serve_with_incoming_shutdown(
            // An upstream kubelet can register the driver too, as in `./x compare node`.
            skep_devices::incoming(registrations),
            stop.cancelled_owned(),
        );
    tokio::try_join!(serving, registering)?;
    Ok(())
}

/// Listens on a socket that only root can use. Replaces a stale socket.
fn listen(path: &Path) -> Result<UnixListener, Error> {
    let listen = || {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        if path.exists() {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    };
    listen().map_err(|source| Error::File {
        path: path.to_owned(),
        source,
    })
}

impl Driver {
    /// The directory or the file of a volume. Its id must be a plain name.
    pub(crate) fn dir(&self, id: &str) -> Result<PathBuf, Status> {
        let is_plain = !id.is_empty()
            && !id.starts_with('.')
            && id
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
        let dir = self.options.volumes_dir.join(id);
        if is_plain {
            Ok(dir)
        } else {
            Err(Status::invalid_argument(format!(
                "{id:?} is not the id of a volume"
            )))
        }
    }
}

/// Runs work that blocks on the disk.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(Status::internal(error.to_string())))
}
