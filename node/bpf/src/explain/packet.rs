//! Traces a packet through the XDP and tc programs.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;

use skep_abi::{
    AFFINITY, AffinityKey, BACKENDS, Be16, CONNTRACK, ConfigFlags, EGRESS, Endpoint, IDENTITIES,
    INTERFACES, IPCACHE, Ip, Metric, NAME_NODE, NODE_ADDRS, NODE_OWN, PROTO_UDP, PrefixKey, Remote,
    Svc, Tuple,
};
use skep_logic::{Client, Query, follow_affinity, is_sticky, usable};
use skep_tables::MapEntry;

use super::frame::{Ends, ends};
use super::{
    Explainer, FIRST_PORT, Origin, Outcome, Question, Step, Verdict, entry, forwarded, step,
    stopped,
};
use crate::error::Error;
use crate::explain::trial::{Ran, XDP_PROGRAM};
use crate::inspect::hook::place;
use crate::kernel::clock::now_ns;
use crate::kernel::interface::interface_name;
use crate::kernel::netlink;
use crate::kernel::stack::{NoRoute, route};

/// Verdicts of tc.
const DROP: i32 = 2;
const REDIRECT: i32 = 7;
/// Verdicts of XDP.
const XDP_DROP: i32 = 1;
const XDP_PASS: i32 = 2;

/// Programs that one packet can meet on a node. More would be a loop.
const PROGRAMS_MAX: usize = 8;

/// Attempts to see every backend of a Service, if programs choose them at random: for each backend,
/// and in all.
const ATTEMPTS: u32 = 8;
const ATTEMPTS_MAX: u32 = 256;

/// The next stage after a program.
enum After {
    /// A tc or XDP program.
    Program(&'static str, u32),
    /// The host stack decides about a packet from this interface.
    Stack(u32),
    /// Nothing.
    End(Outcome),
}

impl Explainer<'_> {
    /// Runs a program on a packet, then the following stages.
    pub(super) fn run_from(
        &self,
        program: &'static str,
        ifindex: u32,
        packet: &mut Vec<u8>,
        steps: &mut Vec<Step>,
    ) -> Result<Outcome, Error> {
        let mut after = After::Program(program, ifindex);
        for _ in 0..PROGRAMS_MAX {
            after = match after {
                After::Program(XDP_PROGRAM, ifindex) => self.run_xdp(ifindex, packet, steps)?,
                After::Program(program, ifindex) => self.run(program, ifindex, packet, steps)?,
                After::Stack(ifindex) => self.route_by_stack(ifindex, &ends(packet), steps)?,
                After::End(outcome) => return Ok(outcome),
            };
        }
        let Ends {
            source,
            destination,
            ..
        } = ends(packet);
        Ok(stopped(source, destination, "loop"))
    }

    fn run_xdp(
        &self,
        ifindex: u32,
        packet: &mut Vec<u8>,
        steps: &mut Vec<Step>,
    ) -> Result<After, Error> {
        let before = ends(packet);
        let ran = self.trial.run_xdp(packet, ifindex)?;
        let Some(ran) = ran.filter(|ran| ran.verdict != XDP_PASS) else {
            return Ok(After::Program("host_ingress", ifindex));
        };

        let seen = ends(packet);
        let at = format!("{XDP_PROGRAM} at {}", interface_name(ifindex));
        self.note_translation(&at, &before, &seen, steps);
        if ran.verdict == XDP_DROP {
            Ok(After::End(self.stop(
                &at,
                XDP_PROGRAM,
                &seen,
                &ran,
                steps,
            )?))
        } else if ran.counted.contains(&Metric::DsrForward) {
            self.redirect(&at, ifindex, &seen, &ran, steps)
        } else {
            Ok(After::End(self.leave(
                &at,
                "via this interface",
                &seen,
                steps,
            )?))
        }
    }

    fn run(
        &self,
        program: &'static str,
        ifindex: u32,
        packet: &mut Vec<u8>,
        steps: &mut Vec<Step>,
    ) -> Result<After, Error> {
        let before = ends(packet);
        // The interfaces of another CNI are not meant to have a program.
        if program == "host_egress"
            && self.is_foreign()
            && self.kernel.maps[INTERFACES].get(&ifindex)?.is_none()
        {
            let Ends {
                source,
                destination,
                proto,
                ..
            } = before;
            let outcome = self.enter_pod_network(source, destination, proto, steps);
            return Ok(After::End(outcome));
        }
        if !self.is_attached(program, ifindex, steps)? {
            return self.pass(program, ifindex, &before, steps);
        }
        let is_chained = self.config.flags.contains(ConfigFlags::CHAINED);
        let is_to_chained_pod = is_chained && program == "pod_ingress";
        let ran =
            if is_to_chained_pod && self.kernel.is_node_for_pods(&before.source.ip().into())? {
                self.trial.run_from_host(program, packet, ifindex)?
            } else {
                self.trial.run(program, packet, ifindex)?
            };
        let is_answered =
            ran.counted.contains(&Metric::Rejected) || ran.counted.contains(&Metric::Echo);
        // The program turned the packet into its reply.
        let seen = if is_answered { before } else { ends(packet) };
        let at = format!("{program} at {}", interface_name(ifindex));
        if seen != before {
            self.note_translation(&at, &before, &seen, steps);
        }
        if ran.verdict == DROP || ran.counted.contains(&Metric::Rejected) {
            return Ok(After::End(self.stop(&at, program, &seen, &ran, steps)?));
        }
        if is_answered {
            steps.push(step(
                &at,
                "answers the echo request to a Service's address",
                Vec::new(),
            ));
            return Ok(After::End(forwarded(
                before.source,
                before.destination,
                "node",
            )));
        }
        let own = self.endpoint(before.source.ip())?;
        let peer = self.endpoint(seen.destination.ip())?;
        // Packets of a pod to itself by a Service are not subject to policy.
        let is_itself = own
            .zip(peer)
            .is_some_and(|(own, peer)| own.ifindex == peer.ifindex);
        let enforces = match program {
            "host_egress" => false,
            // Only the first of a chained pod's programs evaluates policies.
            "pod_ingress" if is_chained => own.is_none(),
            "pod_egress" => true,
            _ => !is_chained,
        };
        if enforces && !is_itself {
            self.evaluate_policy(&seen, program == "pod_ingress", steps)?;
        }
        match peer.filter(|peer| ran.verdict == REDIRECT && peer.pod_mac == seen.mac) {
            Some(peer) => Ok(After::End(self.deliver(&at, &peer, &seen, steps))),
            None if ran.verdict == REDIRECT => self.redirect(&at, ifindex, &seen, &ran, steps),
            None => self.pass(program, ifindex, &seen, steps),
        }
    }

    /// The program has put the packet into a pod.
    fn deliver(&self, at: &str, peer: &Endpoint, seen: &Ends, steps: &mut Vec<Step>) -> Outcome {
        let entries = self
            .owner_entry(seen.destination.ip())
            .into_iter()
            .collect();
        steps.push(step(
            at,
            &format!(
                "delivers it to the pod behind {}",
                interface_name(peer.ifindex)
            ),
            entries,
        ));
        self.arrive_at_pod(
            seen.source,
            seen.destination,
            seen.proto,
            seen.destination.ip(),
            steps,
        )
    }

    /// The program has sent the packet out of an interface.
    fn redirect(
        &self,
        at: &str,
        ifindex: u32,
        seen: &Ends,
        ran: &Ran,
        steps: &mut Vec<Step>,
    ) -> Result<After, Error> {
        if let Some((why, via)) = self.via(seen, ran)?
            && let Some((entry, node)) = self.remote(via)?
        {
            steps.push(step(
                at,
                &format!("sends it unchanged to node {node}, {why}"),
                vec![entry],
            ));
            return Ok(After::End(Outcome {
                next: Some(node.clone()),
                ..forwarded(seen.source, seen.destination, &node)
            }));
        }
        if ran.counted.contains(&Metric::PodToTunnel) {
            return Ok(After::End(self.leave(
                at,
                "through the tunnel",
                seen,
                steps,
            )?));
        }
        let is_own = self.kernel.maps[NODE_ADDRS].get(&seen.source.ip().into())? == Some(NODE_OWN);
        let from = (!is_own).then_some((seen.source, ifindex));
        let out = route(seen.destination, seen.proto, from)?.map_or(ifindex, |route| route.ifindex);
        steps.push(step(
            at,
            &format!("sends it via {}", interface_name(out)),
            Vec::new(),
        ));
        // A test run of `host_egress` would take the translated packet for another container's, and
        // give it a new port.
        if self.is_foreign() && self.kernel.maps[INTERFACES].get(&out)?.is_some() {
            let mut outcome =
                self.leave(&interface_name(out), "via this interface", seen, steps)?;
            if outcome.receiver == "outside" {
                "the backend".clone_into(&mut outcome.receiver);
            }
            return Ok(After::End(outcome));
        }
        Ok(After::Program("host_egress", out))
    }

    /// The node address through which a packet was sent although its destination is elsewhere, and
    /// why.
    fn via(&self, seen: &Ends, ran: &Ran) -> Result<Option<(&'static str, IpAddr)>, Error> {
        let source = Ip::from(seen.source.ip());
        if ran.counted.contains(&Metric::DsrForward) {
            let key = tuple(seen.source, seen.destination, seen.proto);
            return Ok(self.trial.connection(&key).map(|row| {
                (
                    "whose backend answers the client directly",
                    row.entry.to.dst.into(),
                )
            }));
        }
        let leaves = self.remote(seen.destination.ip())?.is_none();
        let egress = self.kernel.maps[EGRESS]
            .get(&source)?
            .filter(|egress| leaves && !egress.via.is_none());
        Ok(egress.map(|egress| ("which has its egress address", egress.via.into())))
    }

    /// The next stage after a program passes the packet.
    fn pass(
        &self,
        program: &str,
        ifindex: u32,
        seen: &Ends,
        steps: &mut Vec<Step>,
    ) -> Result<After, Error> {
        match program {
            "pod_ingress" => {
                let Ends {
                    source,
                    destination,
                    proto,
                    ..
                } = *seen;
                Ok(After::End(self.arrive_at_pod(
                    source,
                    destination,
                    proto,
                    destination.ip(),
                    steps,
                )))
            }
            "host_egress" => Ok(After::End(self.leave(
                &interface_name(ifindex),
                "via this interface",
                seen,
                steps,
            )?)),
            _ => Ok(After::Stack(ifindex)),
        }
    }

    /// The host stack gets a packet from an interface, and decides by its routes.
    fn route_by_stack(
        &self,
        ifindex: u32,
        seen: &Ends,
        steps: &mut Vec<Step>,
    ) -> Result<After, Error> {
        let Ends {
            source,
            destination,
            proto,
            ..
        } = *seen;
        // The way to a chained pod may lead over a bridge, which has no routes.
        if self.config.flags.contains(ConfigFlags::CHAINED)
            && let Some(pod) = self.endpoint(destination.ip())?
        {
            let decision = format!("another CNI carries it to {}", interface_name(pod.ifindex));
            steps.push(step("pod network", &decision, Vec::new()));
            return Ok(After::Program("pod_ingress", pod.ifindex));
        }
        let ifindex = netlink::bridge_of(ifindex).unwrap_or(ifindex);
        let route = match route(destination, proto, Some((source, ifindex)))? {
            Ok(route) => route,
            Err(why) => {
                let decision = format!(
                    "the host stack has no route from {} to {}",
                    source.ip(),
                    destination.ip()
                );
                steps.push(step("route", &decision, Vec::new()));
                // Sockets for datagrams ignore this error.
                let is_told = why == NoRoute::Unreachable && proto != PROTO_UDP;
                let verdict = if is_told {
                    Verdict::Refused
                } else {
                    Verdict::Dropped
                };
                return Ok(After::End(Outcome {
                    verdict,
                    ..stopped(source, destination, "no_route")
                }));
            }
        };
        if route.is_local {
            return Ok(After::End(self.arrive_at_node(
                source,
                destination,
                proto,
                steps,
            )));
        }
        steps.push(step(
            "route",
            &format!(
                "the host stack sends it via {}",
                interface_name(route.ifindex)
            ),
            Vec::new(),
        ));
        Ok(
            match self
                .endpoint(destination.ip())?
                .filter(|endpoint| endpoint.ifindex == route.ifindex)
            {
                Some(endpoint) => After::Program("pod_ingress", endpoint.ifindex),
                None => After::Program("host_egress", route.ifindex),
            },
        )
    }

    /// The packet leaves the node.
    fn leave(
        &self,
        at: &str,
        how: &str,
        seen: &Ends,
        steps: &mut Vec<Step>,
    ) -> Result<Outcome, Error> {
        // A rule may route a local pod's address elsewhere.
        let is_diverted = self.endpoint(seen.destination.ip())?.is_some();
        // Another CNI's pods have no prefix that would name their node.
        if self.config.flags.contains(ConfigFlags::CHAINED)
            && self.kernel.maps[IDENTITIES]
                .get(&seen.destination.ip().into())?
                .is_some()
        {
            let decision = format!(
                "goes to a pod on another node {how}; that node applies the pod's ingress policies"
            );
            steps.push(step(at, &decision, Vec::new()));
            return Ok(forwarded(seen.source, seen.destination, "pod network"));
        }
        let Some((entry, node)) = self.remote(seen.destination.ip())?.filter(|_| !is_diverted)
        else {
            // Another CNI's pods on other nodes look like hosts outside.
            let left = if self.is_foreign() { "node" } else { "cluster" };
            steps.push(step(
                at,
                &format!("leaves the {left} {how}, from {}", text(seen.source)),
                Vec::new(),
            ));
            return Ok(forwarded(seen.source, seen.destination, "outside"));
        };
        steps.push(step(
            at,
            &format!("goes to node {node} {how}, from {}", text(seen.source)),
            vec![entry],
        ));
        Ok(Outcome {
            next: Some(node.clone()),
            ..forwarded(seen.source, seen.destination, &node)
        })
    }

    /// The node that has an address, with the entry that says so.
    pub(super) fn remote(&self, address: IpAddr) -> Result<Option<(MapEntry, String)>, Error> {
        let key = PrefixKey {
            bits: 128,
            addr: address.into(),
        };
        let Some(remote) = self.kernel.maps[IPCACHE].get(&key)? else {
            return Ok(None);
        };
        let name = self.name(NAME_NODE, remote.id);
        let entry = MapEntry {
            key: address.to_string(),
            ..entry(IPCACHE.name, &key, &remote)
        };
        Ok((!name.is_empty()).then_some((entry, name)))
    }

    /// Whether packets of this prefix come through the tunnel.
    pub(super) fn is_tunneled(&self, address: IpAddr) -> Result<bool, Error> {
        let remote: Option<Remote> = self.kernel.maps[IPCACHE].get(&PrefixKey {
            bits: 128,
            addr: address.into(),
        })?;
        Ok(remote.is_some_and(|remote| remote.flags.contains(skep_abi::RemoteFlags::TUNNEL)))
    }

    /// The program has dropped or refused the packet.
    fn stop(
        &self,
        at: &str,
        program: &str,
        seen: &Ends,
        ran: &Ran,
        steps: &mut Vec<Step>,
    ) -> Result<Outcome, Error> {
        if ran.counted.contains(&Metric::Waiting) {
            let found = self.service_entry(seen.destination, seen.proto, client_at(program));
            steps.extend(found.map(|(frontend, entry)| self.wait_step(at, &frontend, entry)));
            let outcome = stopped(seen.source, seen.destination, Metric::Waiting.name());
            return Ok(Outcome {
                verdict: Verdict::Waits,
                ..outcome
            });
        }
        let reason = ran
            .counted
            .iter()
            // The reuse of a port stops no packet.
            .find(|metric| metric.is_drop() && **metric != Metric::NatPortReused)
            .copied()
            .unwrap_or(Metric::Rejected);
        let mut outcome = stopped(seen.source, seen.destination, reason.name());
        let is_refused = ran.counted.contains(&Metric::Rejected);
        let verb = if is_refused { "refuses" } else { "drops" };
        let mut entries = Vec::new();
        match reason {
            Metric::DropEgressPolicy | Metric::DropIngressPolicy => {
                self.evaluate_policy(seen, program == "pod_ingress", steps)?;
                outcome.policies = self.denying(seen, reason)?;
            }
            Metric::DropNodeEgressPolicy | Metric::DropNodeIngressPolicy => {
                outcome.policies = self.denying(seen, reason)?;
            }
            _ => {
                let frontend = self.service_entry(seen.destination, seen.proto, client_at(program));
                entries.extend(frontend.map(|(_, entry)| entry));
            }
        }
        steps.push(step(at, &format!("{verb} it: {}", reason.name()), entries));
        Ok(Outcome {
            verdict: if is_refused {
                Verdict::Refused
            } else {
                Verdict::Dropped
            },
            ..outcome
        })
    }

    /// Adds a step for the program's translation of the packet.
    fn note_translation(&self, at: &str, before: &Ends, seen: &Ends, steps: &mut Vec<Step>) {
        if (before.source, before.destination) == (seen.source, seen.destination) {
            return;
        }
        let key = tuple(before.source, before.destination, before.proto);
        let connection = self.trial.connection(&key);
        let translation = connection.map(|row| entry(CONNTRACK.name, &row.entry.row, &row));
        if before.destination == seen.destination {
            let decision = format!("masquerades it as {}", text(seen.source));
            steps.push(step(at, &decision, translation.into_iter().collect()));
            return;
        }
        let current = self.service_entry(before.destination, before.proto, client_at(at));
        let name = current.as_ref().map_or_else(
            || "?".to_owned(),
            |(frontend, _)| self.service_name(frontend),
        );
        let mut decision = format!("Service {name}, backend {}", seen.destination);
        if before.source.ip() != seen.source.ip() {
            decision += &format!(", which sees {} as the client", seen.source.ip());
        }
        let row = connection.map(|row| row.cache.backend());
        let row = row.and_then(|row| Some((row, self.rows.get(row)?)));
        let backend = row.map(|(row, backend)| entry(BACKENDS.name, &row, &backend));
        let entries = current
            .map(|(_, entry)| entry)
            .into_iter()
            .chain(backend)
            .chain(translation);
        steps.push(step(at, &decision, entries.collect()));
    }

    /// Whether our program is at its hook. Adds steps if it is not, and for third-party programs.
    fn is_attached(
        &self,
        program: &'static str,
        ifindex: u32,
        steps: &mut Vec<Step>,
    ) -> Result<bool, Error> {
        let (pin, attach_type) = place(program, ifindex, self.config.overlay);
        let hook = self.kernel.hook(&pin, ifindex, attach_type)?;
        let at = interface_name(ifindex);
        let foreign = |others: &[String], when: &str, steps: &mut Vec<Step>| {
            let say = |other| {
                format!(
                    "program {other} is not Skep's and runs {when} {program}: it may drop anything"
                )
            };
            steps.extend(
                others
                    .iter()
                    .map(|other| step(&at, &say(other), Vec::new())),
            );
        };
        foreign(&hook.before, "before", steps);
        match hook.own {
            None => steps.push(step(
                &at,
                &format!("{program} is not attached: see skep net verify"),
                Vec::new(),
            )),
            Some(tag) if ifindex != self.config.overlay && tag != self.trial.tag(program)? => {
                let decision = format!(
                    "another version of {program} is attached, which may decide differently"
                );
                steps.push(step(&at, &decision, Vec::new()));
            }
            Some(_) => {}
        }
        foreign(&hook.after, "after", steps);
        Ok(hook.own.is_some())
    }

    /// Copies the backend that the client had last to the copy's own table. Returns whether the
    /// client gets it again.
    pub(super) fn renew_affinity(
        &self,
        question: &Question,
        frontend: &Svc,
    ) -> Result<bool, Error> {
        let client = question.source.map_or(Ip::NONE, Ip::from);
        let key = AffinityKey {
            client,
            service: frontend.affinity_id,
        };
        let flow = Tuple {
            src: client,
            ..Tuple::default()
        };
        let mut query = Query {
            frontend: *frontend,
            ..Query::default()
        };

        let tables = self.service_tables();
        let holds = is_sticky(frontend) && follow_affinity(&tables, &flow, &mut query, now_ns());
        let affinity = self.kernel.maps[AFFINITY].get(&key)?.filter(|_| holds);
        match affinity {
            Some(last) => self.trial.affinity.put(&key, &last)?,
            None => drop(self.trial.affinity.delete(&key)?),
        }
        Ok(affinity.is_some())
    }

    /// Outcomes for a Service's other backends, if a program chooses the backend.
    pub(super) fn other_backends(
        &self,
        question: &Question,
        origin: &Origin,
        asked: SocketAddr,
        first: &Outcome,
    ) -> Result<Vec<Outcome>, Error> {
        let Some((frontend, _)) = self.service_entry(asked, question.proto, origin.client()) else {
            return Ok(Vec::new());
        };
        let count = usable(&frontend);
        let mut others: Vec<Outcome> = Vec::new();
        if count < 2 || first.destination == asked || self.renew_affinity(question, &frontend)? {
            return Ok(others);
        }
        for _ in 0..count.saturating_mul(ATTEMPTS).min(ATTEMPTS_MAX) {
            self.renew_affinity(question, &frontend)?;
            let outcome = self.follow(question, origin, asked, &mut Vec::new())?;
            let is_new = |it: &Outcome| it.destination != outcome.destination;
            if is_new(first) && others.iter().all(is_new) {
                others.push(outcome);
            }
            if others.len() + 1 == count as usize {
                break;
            }
        }
        others.sort_unstable_by_key(|one| one.destination);
        Ok(others)
    }

    /// A source port from which the client has no connection to this destination.
    pub(super) fn free_port(&self, source: IpAddr, to: SocketAddr, proto: u8) -> u16 {
        loop {
            // The first port is half of the range, so that an overflow starts again there.
            let port = self.port.fetch_add(1, Ordering::Relaxed) | FIRST_PORT;
            let key = tuple(SocketAddr::new(source, port), to, proto);
            if self.trial.connection(&key).is_none() {
                return port;
            }
        }
    }
}

/// The client of the packets that a program sees. `at` starts with the program's name.
fn client_at(at: &str) -> Client {
    if at.starts_with("pod_egress") {
        Client::Local
    } else {
        Client::External
    }
}

/// An end, without a port for an echo.
fn text(end: SocketAddr) -> String {
    if end.port() == 0 {
        end.ip().to_string()
    } else {
        end.to_string()
    }
}

fn tuple(source: SocketAddr, destination: SocketAddr, proto: u8) -> Tuple {
    Tuple {
        src: source.ip().into(),
        dst: destination.ip().into(),
        src_port: Be16::new(source.port()),
        dst_port: Be16::new(destination.port()),
        proto,
        ..Tuple::default()
    }
}
