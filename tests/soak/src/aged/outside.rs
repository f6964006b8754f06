//! The host outside the cluster. Its threads end with the process.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use anyhow::Result;
use skep_testkit::Netns;

use crate::workload::PORT;

pub(super) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 254);

/// A web server, a DNS server, and clients at all addresses of 198.19.0.0/16.
pub(super) struct Outside {
    pub(super) netns: Netns,
    queries: Arc<AtomicU32>,
}

impl Outside {
    pub(super) fn start(netns: Netns) -> Result<Self> {
        netns.ip(&["route", "add", "local", "198.19.0.0/16", "dev", "lo"])?;
        let web = netns.enter(|| TcpListener::bind((OUTSIDE, PORT)))??;
        thread::spawn(move || {
            web.incoming()
                .flatten()
                .for_each(|stream| drop(thread::spawn(|| serve_http(stream))));
        });
        let dns = netns.enter(|| UdpSocket::bind((OUTSIDE, 53)))??;
        let queries = Arc::<AtomicU32>::default();
        let outside = Self {
            netns,
            queries: Arc::clone(&queries),
        };
        thread::spawn(move || serve_dns(&dns, &queries));
        Ok(outside)
    }

    /// The number of DNS queries so far.
    pub(super) fn queries(&self) -> u32 {
        self.queries.load(Ordering::SeqCst)
    }
}

/// Answers with the client's address.
fn serve_http(mut stream: TcpStream) -> io::Result<()> {
    let response = format!("HTTP/1.1 200 OK\r\n\r\n{}\n", stream.peer_addr()?.ip());
    while stream.read(&mut [0; 512])? > 0 {
        stream.write_all(response.as_bytes())?;
    }
    Ok(())
}

/// Answers each query with another address, and a TTL of an hour.
fn serve_dns(socket: &UdpSocket, queries: &AtomicU32) -> io::Result<()> {
    let mut query = [0; 512];
    loop {
        let (_, client) = socket.recv_from(&mut query)?;
        let end = 12 + query[12..].iter().take_while(|byte| **byte != 0).count() + 5;
        let [.., high, low] = queries.fetch_add(1, Ordering::SeqCst).to_be_bytes();
        let header = [query[0], query[1], 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
        let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 14, 16, 0, 4, 198, 19, high, low];
        socket.send_to(&[&header, &query[12..end], &record].concat(), client)?;
    }
}
