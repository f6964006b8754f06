//! Pods without containers, and the traffic that they send.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use ipnet::IpNet;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde_json::{Value, json};
use skep_cni::{Install, PLUGIN};

/// How long to wait for the answer to one packet. A host sends a peer one ICMP error per second.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1100);
const ATTEMPTS: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The discard port (RFC 863).
const DISCARD: u16 = 9;

/// A network namespace that is attached to the pod network like any pod. No policy selects it.
pub(super) struct Pod {
    cni: Install,
    id: String,
    netns: File,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) mtu: usize,
}

/// The answer to a datagram for an address that no pod has.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Echo {
    /// This host has no route further.
    Unreachable(IpAddr),
    /// This host cannot forward more than so many bytes.
    TooBig(IpAddr, usize),
    None,
}

impl Pod {
    /// The ID is fixed, so that this replaces a pod whose process was killed.
    pub(super) fn create(cni: &Install, number: u8) -> Result<Self> {
        let netns = on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        });
        let netns = netns.context("create a network namespace")?;
        let mut pod = Pod {
            cni: cni.clone(),
            id: format!("skep-doctor-{number}"),
            netns,
            addresses: Vec::new(),
            mtu: 0,
        };
        let result = pod.call_plugin("ADD")?;
        let addresses = result["ips"].as_array().into_iter().flatten();
        pod.addresses = addresses
            .filter_map(|ip| Some(ip["address"].as_str()?.parse::<IpNet>().ok()?.addr()))
            .collect();
        pod.mtu = result["interfaces"][0]["mtu"]
            .as_u64()
            .context("the CNI plugin reports no MTU")?
            .try_into()?;
        Ok(pod)
    }

    /// Runs `work` in the pod. Its sockets stay there.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        on_thread(|| {
            setns(&self.netns, CloneFlags::CLONE_NEWNET)?;
            work()
        })
    }

    fn call_plugin(&self, command: &str) -> Result<Value> {
        let path = self.cni.bin_dir.join(PLUGIN);
        let netns = format!("/proc/{}/fd/{}", std::process::id(), self.netns.as_raw_fd());
        let mut plugin = Command::new(&path);
        plugin.envs([
            ("CNI_COMMAND", command),
            ("CNI_CONTAINERID", &self.id),
            ("CNI_NETNS", &netns),
            ("CNI_IFNAME", "eth0"),
        ]);
        let mut child = plugin
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("start {}", path.display()))?;
        let config = json!({"cniVersion": "1.1.0", "type": PLUGIN, "socket": self.cni.socket});
        child
            .stdin
            .take()
            .context("open the plugin's input")?
            .write_all(config.to_string().as_bytes())?;
        let output = child.wait_with_output()?;
        let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let text = |name: &str| result[name].as_str().unwrap_or_default();
        if !output.status.success() {
            let code = result["code"]
                .as_u64()
                .and_then(|code| code.try_into().ok())
                .unwrap_or(0);
            return Err(skep_cni::CniError::new(code, text("msg"), text("details")).into());
        }
        Ok(result)
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        // If this fails, the daemon's next start releases the address.
        let _ = self.call_plugin("DEL");
    }
}

fn on_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| scope.spawn(work).join()).map_err(|_| anyhow!("a probe panicked"))?
}

pub(super) fn connect(to: SocketAddr) -> Result<TcpStream> {
    Ok(TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)?)
}

/// Whether a host answers at all, if only with a reset.
pub(super) fn answers(to: SocketAddr) -> bool {
    TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)
        .err()
        .is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Sends `len` bytes in each direction of a connection to the listener.
pub(super) fn exchange(listener: &TcpListener, mut client: TcpStream, len: usize) -> Result<()> {
    let mut data = vec![0; len];
    client.write_all(&data)?;
    nix::sys::socket::setsockopt(
        listener,
        nix::sys::socket::sockopt::ReceiveTimeout,
        &nix::sys::time::TimeVal::new(4, 0),
    )?;
    let (mut server, _) = listener.accept().context("accept the connection")?;
    server.write_all(&data)?;
    for mut stream in [server, client] {
        stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        stream
            .read_exact(&mut data)
            .context("receive full-size packets")?;
    }
    Ok(())
}

/// Returns a DNS server's response, whatever its code.
pub(super) fn query(server: SocketAddr, name: &str, kind: RecordType) -> Result<Message> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name)?, kind));
    let socket = udp_to(server)?;
    let mut buffer = [0; 512];
    for _ in 0..ATTEMPTS {
        socket.send(&message.to_vec()?)?;
        if let Some(len) = in_time(socket.recv(&mut buffer))? {
            return Ok(Message::from_vec(&buffer[..len])?);
        }
    }
    bail!("no response")
}

/// Sends an IP packet of `len` bytes to an address that no pod has. The node that owns its prefix
/// answers with an ICMP error before its firewall sees the packet, so it needs no listener.
pub(super) fn echo(to: IpAddr, len: usize) -> Result<Echo> {
    let (family, protocol, headers_len) = if to.is_ipv4() {
        (AddressFamily::Inet, SockProtocol::Icmp, 28)
    } else {
        (AddressFamily::Inet6, SockProtocol::IcmpV6, 48)
    };
    let errors = UdpSocket::from(socket(
        family,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        protocol,
    )?);
    errors.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let socket = UdpSocket::bind((any(to), 0))?;
    let port = socket.local_addr()?.port();
    let mut buffer = [0; 128];
    for _ in 0..ATTEMPTS {
        socket.send_to(&vec![0; len.saturating_sub(headers_len)], (to, DISCARD))?;
        let sent = Instant::now();
        while sent.elapsed() < ANSWER_TIMEOUT
            && let Some((len, from)) = in_time(errors.recv_from(&mut buffer))?
        {
            if let Some(echo) = decode_error(&buffer[..len], from.ip(), port) {
                return Ok(echo);
            }
        }
    }
    Ok(Echo::None)
}

/// Decodes an ICMP error about a datagram from `port` (RFC 792, RFC 1191, RFC 4443). Raw IPv4
/// sockets return the outer IP header, and IPv6 sockets do not.
fn decode_error(packet: &[u8], from: IpAddr, port: u16) -> Option<Echo> {
    let header_len = if from.is_ipv4() { 20 } else { 40 };
    let icmp = if from.is_ipv4() {
        packet.get(usize::from(packet.first()? & 0xf) * 4..)?
    } else {
        packet
    };
    let &[kind, code, _, _, _, _, high, low] = icmp.first_chunk()?;
    if *icmp.get(8 + header_len..)?.first_chunk()? != port.to_be_bytes() {
        return None;
    }
    match (from.is_ipv4(), kind, code) {
        (true, 3, 4) | (false, 2, _) => {
            Some(Echo::TooBig(from, u16::from_be_bytes([high, low]).into()))
        }
        (true, 3, 0 | 1) | (false, 1, 0 | 3) => Some(Echo::Unreachable(from)),
        _ => None,
    }
}

/// A socket whose local address is the one that the routes choose for `to`.
fn udp_to(to: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((any(to.ip()), 0))?;
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    socket.connect(to)?;
    Ok(socket)
}

fn any(like: IpAddr) -> IpAddr {
    if like.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}

/// `None` after a timeout.
fn in_time<T>(received: io::Result<T>) -> io::Result<Option<T>> {
    match received {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_about_our_datagram_count() {
        let v4 = IpAddr::from(Ipv4Addr::LOCALHOST);
        let v6 = IpAddr::from(Ipv6Addr::LOCALHOST);
        let error = |kind, code, quoted_len| {
            [
                &[kind, code, 0, 0, 0, 0, 5, 0x78],
                &[0; 40][..quoted_len],
                &[0, 7],
            ]
            .concat()
        };
        let in_ip = |icmp: Vec<u8>| [&[0x45; 20], icmp.as_slice()].concat();
        assert_eq!(
            decode_error(&in_ip(error(3, 1, 20)), v4, 7),
            Some(Echo::Unreachable(v4))
        );
        assert_eq!(
            decode_error(&in_ip(error(3, 4, 20)), v4, 7),
            Some(Echo::TooBig(v4, 1400))
        );
        assert_eq!(
            decode_error(&error(1, 0, 40), v6, 7),
            Some(Echo::Unreachable(v6))
        );
        assert_eq!(
            decode_error(&error(2, 0, 40), v6, 7),
            Some(Echo::TooBig(v6, 1400))
        );
        // Another socket's datagram, a firewall's rejection, and a truncated packet.
        assert_eq!(decode_error(&in_ip(error(3, 1, 20)), v4, 8), None);
        assert_eq!(decode_error(&in_ip(error(3, 13, 20)), v4, 7), None);
        assert_eq!(decode_error(&[0x4f; 30], v4, 7), None);
    }
}
