//! Servers of pods. They send their own name and the client's address to every client.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use skep_guard::Netns;

/// The port that servers in pods listen on.
pub const POD_PORT: u16 = 8080;

/// The interval at which a server checks whether it must stop.
const TICK: Duration = Duration::from_millis(50);

/// TCP and UDP servers on one port. They stop on drop.
pub struct Server {
    stop: Arc<AtomicBool>,
    listener: Arc<TcpListener>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    /// Starts the servers in a namespace.
    ///
    /// # Panics
    /// The port is taken.
    pub fn start(netns: &Netns, name: &str, port: u16) -> Self {
        Self::start_at(netns, name, (Ipv4Addr::UNSPECIFIED, port).into())
    }

    /// Starts the servers for both families.
    ///
    /// # Panics
    /// The port is taken.
    pub fn start_dual(netns: &Netns, name: &str, port: u16) -> Self {
        Self::start_at(netns, name, (Ipv6Addr::UNSPECIFIED, port).into())
    }

    fn start_at(netns: &Netns, name: &str, any: SocketAddr) -> Self {
        let (listener, datagrams) = netns
            .enter(|| {
                (
                    TcpListener::bind(any).expect("bind TCP"),
                    UdpSocket::bind(any).expect("bind UDP"),
                )
            })
            .expect("enter the pod");
        let listener = Arc::new(listener);
        let stop = Arc::new(AtomicBool::new(false));
        let tcp = {
            let listener = Arc::clone(&listener);
            let stop = Arc::clone(&stop);
            let name = name.to_owned();
            std::thread::spawn(move || serve_tcp(&listener, &stop, &name))
        };

        let udp = {
            let stop = Arc::clone(&stop);
            let name = name.to_owned();
            std::thread::spawn(move || serve_udp(&datagrams, &stop, &name))
        };

        Self {
            stop,
            listener,
            threads: vec![tcp, udp],
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        // SAFETY: the descriptor belongs to the listener, which is alive. The shutdown wakes
        // `accept`.
        unsafe { libc::shutdown(self.listener.as_raw_fd(), libc::SHUT_RDWR) };
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn serve_tcp(listener: &TcpListener, stop: &Arc<AtomicBool>, name: &str) {
    let mut threads: Vec<JoinHandle<()>> = Vec::new();
    while let Ok((stream, peer)) = listener.accept() {
        threads.retain(|thread| !thread.is_finished());
        let stop = Arc::clone(stop);
        let greeting = format!("{name} {}\n", canonical(peer));
        threads.push(std::thread::spawn(move || {
            let _ = echo(stream, &stop, &greeting);
        }));
    }
    for thread in threads {
        let _ = thread.join();
    }
}

/// Sends a greeting, and then everything that the client sends.
fn echo(mut stream: TcpStream, stop: &AtomicBool, greeting: &str) -> io::Result<()> {
    stream.set_read_timeout(Some(TICK))?;
    stream.write_all(greeting.as_bytes())?;
    let mut buffer = [0; 4096];
    while !stop.load(Ordering::Acquire) {
        match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(len) => stream.write_all(&buffer[..len])?,
            // The read timeout, which lets the loop check `stop`.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                ) => {}
            Err(error) => return Err(error),
        }
    }
    stream.shutdown(Shutdown::Both)
}

/// Answers `who` with the greeting, and echoes all other datagrams.
fn serve_udp(socket: &UdpSocket, stop: &AtomicBool, name: &str) {
    let _ = socket.set_read_timeout(Some(TICK));
    let mut buffer = vec![0; 65_536];
    while !stop.load(Ordering::Acquire) {
        // The usual error is the timeout, which lets the loop check `stop`.
        let Ok((len, peer)) = socket.recv_from(&mut buffer) else {
            continue;
        };
        if buffer[..len] != *b"who" {
            let _ = socket.send_to(&buffer[..len], peer);
            continue;
        }
        let _ = socket.send_to(format!("{name} {}\n", canonical(peer)).as_bytes(), peer);
    }
}

/// The peer's address, as IPv4 if it is a mapped one.
fn canonical(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip().to_canonical(), peer.port())
}
