//! Packets of chained pods that skip the host stack.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};

use skep_abi::Metric;
use skep_bpf::{Bypass, Datapath};
use skep_netns::{ask, call_at, datagrams_at, on_one_cpu, there_and_back};
use skep_testkit::{Netns, wait_until};
use socket2::{Domain, Socket, Type};

use super::site::{LAYOUTS, Layout, Site, TIMEOUT, sh};
use super::{assert_allowed, assert_denied};

const TRIPS: u64 = 200;
/// The source port of connections to a Service and to its backend.
const SHARED_PORT: u16 = 20_000;

fn site(layout: Layout, bypass: Bypass) -> Site {
    let mut site = Site::new(layout);
    site.start_daemons(bypass);
    for (name, node) in [("client", 0), ("near", 0), ("far", 1), ("stranger", 1)] {
        site.add_pod(name, node);
    }
    site
}

/// The servers of `near` and `far`, in both families.
fn servers(site: &Site) -> Vec<SocketAddr> {
    let both = |name| [0, 1].map(|family| site.pod(name).at(family));
    [both("near"), both("far")].concat()
}

/// The packets that the netfilter of both nodes sees meanwhile.
fn filtered(site: &Site, traffic: impl FnOnce()) -> u64 {
    let count = || site.nodes.iter().map(super::Node::filtered).sum::<u64>();
    let before = count();
    traffic();
    count() - before
}

fn round_trips(stream: &mut TcpStream) {
    for _ in 0..TRIPS {
        stream.write_all(b"x").unwrap();
        stream.read_exact(&mut [0]).unwrap();
    }
}

/// Connects from an IPv4 port that other sockets may have too, and reads the server's greeting.
fn connect_from(pod: &Netns, port: u16, to: SocketAddr) -> TcpStream {
    let connect = || {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
        socket.connect_timeout(&to.into(), TIMEOUT)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        io::Result::Ok(TcpStream::from(socket))
    };
    let mut stream = pod.enter(connect).unwrap().unwrap();
    let mut byte = [0];
    while byte != *b"\n" {
        stream.read_exact(&mut byte).unwrap();
    }
    stream
}

/// Both FINs must arrive.
fn close(mut stream: TcpStream) {
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

#[test]
fn established_flows_skip_netfilter_as_long_as_it_allows_them() {
    for layout in LAYOUTS {
        let site = site(layout, Bypass::Established);
        let client = &site.pod("client").netns;
        let far = site.pod("far").at(0);

        let (.., mut stream) = call_at(client, far).unwrap();
        site.on_node(0, Datapath::sync_bypass);
        assert!(filtered(&site, || round_trips(&mut stream)) >= 4 * TRIPS);

        site.serve();
        for has_policies in [false, true] {
            if has_policies {
                site.isolate("far", "Ingress", &["client"]);
                site.isolate("client", "Egress", &["near", "far"]);
            }
            for to in servers(&site) {
                let mut stream = assert_allowed(client, to);
                let socket = datagrams_at(client, 0, to);
                // A busy machine may take longer than a flow's way is kept.
                let is_bypassed = || {
                    let traffic = || {
                        round_trips(&mut stream);
                        (0..TRIPS).for_each(|_| drop(ask(&socket).unwrap()));
                    };
                    Ok(filtered(&site, || on_one_cpu(traffic)) < TRIPS / 4)
                };
                wait_until(&format!("a bypass to {to}"), TIMEOUT, is_bypassed).unwrap();
                close(stream);
            }
        }
        let stranger = &site.pod("stranger").netns;
        assert_denied(stranger, far, &site.nodes[1], Metric::DropIngressPolicy);

        // A policy applies to the next packet.
        round_trips(&mut stream);
        site.isolate("far", "Ingress", &[]);
        super::assert_drops(&site.nodes[1], Metric::DropIngressPolicy, || {
            stream.write_all(b"x").unwrap();
        });
        site.isolate("far", "Ingress", &["client"]);
        stream.read_exact(&mut [0]).unwrap();

        // A later rule applies to a flow that never pauses.
        let socket = datagrams_at(client, 0, far);
        ask(&socket).unwrap();
        sh(
            &site.nodes[1].netns,
            "nft add rule inet host forward udp dport 8080 reject",
        );
        wait_until("a refusal", TIMEOUT, || Ok(ask(&socket).is_err())).unwrap();
    }
}

#[test]
fn the_full_bypass_leaves_netfilter_only_the_flows_that_need_it() {
    for layout in LAYOUTS {
        let mut site = site(layout, Bypass::Off);
        let services = ["near", "far"].map(|name| site.expose(name));
        site.add_pod("early", 0);
        let call = |site: &Site, port, to| connect_from(&site.pod("early").netns, port, to);
        // kube-proxy translates the first two.
        let mut older = Vec::from(services.map(|to| call(&site, SHARED_PORT, to)));
        older.push(call(&site, 0, site.pod("far").at(0)));

        // The bypass is turned on after the takeover.
        site.serve();
        site.start_daemons(Bypass::All);
        for node in 0..2 {
            site.on_node(node, Datapath::sync_bypass);
            site.on_node(node, Datapath::prune_inherited);
        }
        // The replies to these have the same addresses and ports as those to the first two.
        older.extend(["near", "far"].map(|name| call(&site, SHARED_PORT, site.pod(name).at(0))));
        for stream in &mut older {
            there_and_back(stream, 100_000);
        }

        let client = &site.pod("client").netns;
        for has_policies in [false, true] {
            if has_policies {
                site.isolate("far", "Ingress", &["client", "early"]);
                site.isolate("client", "Egress", &["near", "far"]);
            }
            let targets = [servers(&site), services.into()].concat();
            let traffic = || {
                targets
                    .iter()
                    .for_each(|to| close(assert_allowed(client, *to)));
            };
            // The older connections may still owe a delayed ACK.
            let is_bypassed = || Ok(filtered(&site, traffic) == 0);
            wait_until(&format!("a bypass in {layout:?}"), TIMEOUT, is_bypassed).unwrap();
        }
        let stranger = &site.pod("stranger").netns;
        let far = site.pod("far").at(0);
        assert_denied(stranger, far, &site.nodes[1], Metric::DropIngressPolicy);

        // The stack forwards a node port's packets to its backend, also those of another pod.
        let node_port = SocketAddr::from((site.nodes[0].address, 30_002));
        for from in [&site.outside, stranger] {
            site.untranslated(|| assert_allowed(from, node_port));
        }

        // Connections that netfilter has never seen go on through it.
        older.push(assert_allowed(client, far));
        site.nodes[0].datapath().drain().unwrap();
        for stream in &mut older {
            assert!(filtered(&site, || there_and_back(stream, 100_000)) > 0);
        }
    }
}
