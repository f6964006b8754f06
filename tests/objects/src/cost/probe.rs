//! Times the operations of the other namespace.

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use http::Method;
use serde::Serialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::client::{Client, TIMEOUT, answering_pod};
use super::stage::{self, INGRESS_PORT, Stage};
use crate::neighbor::NAMESPACE;

/// Probes continue for this long after the tenant's last request, since deletions cause work too.
const TAIL: Duration = Duration::from_secs(2);
const DNS_SERVER: &str = "10.96.0.10:53";
const DNS_TIMEOUT: Duration = Duration::from_secs(1);
/// A query for the IPv4 address of a Service (RFC 1035, 4.1).
const DNS_QUERY: &[u8] =
    b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x06steady\x08neighbor\x03svc\x07cluster\x05local\0\0\x01\0\x01";

#[derive(Clone, Copy)]
pub(super) enum Probe {
    Get,
    PodStart,
    EndpointChange,
    Dns,
    Ingress,
}

/// The results of one probe in all phases of one type.
pub(super) struct Samples {
    pub(super) probe: Probe,
    durations: Vec<Duration>,
    errors: usize,
    timeouts: usize,
}

/// The time until an operation succeeded, including retries.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Delay {
    /// The mean, with the operations that were due during a slow one and would have waited for it.
    pub mean_ms: f64,
    /// The median of the operations that ran.
    pub p50_ms: f64,
    /// The maximum.
    pub max_ms: f64,
    /// Operations that ran.
    pub count: usize,
    /// Attempts that failed.
    pub errors: usize,
    /// Operations that never succeeded.
    pub timeouts: usize,
}

/// Runs all probes during `work`.
pub(super) fn during<T>(
    stage: &Stage,
    all: &mut [Samples],
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let clients = all
        .iter()
        .map(|_| Client::connect(&stage.neighbor))
        .collect::<Result<Vec<_>>>()?;
    let stop = &CancellationToken::new();
    std::thread::scope(|scope| {
        let guard = stop.clone().drop_guard();
        let probes = all.iter_mut().zip(clients);
        let threads: Vec<_> = probes
            .map(|(it, client)| scope.spawn(move || it.collect(stage, &client, stop)))
            .collect();
        let result = work();
        sleep(TAIL);
        drop(guard);
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("probes do not panic"))
            .and(result)
    })
}

impl Probe {
    pub(super) const ALL: [Self; 5] = [
        Self::Get,
        Self::PodStart,
        Self::EndpointChange,
        Self::Dns,
        Self::Ingress,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Get => "API get",
            Self::PodStart => "pod start",
            Self::EndpointChange => "endpoint change",
            Self::Dns => "DNS query",
            Self::Ingress => "Ingress request",
        }
    }

    /// Prime numbers, so that no probe keeps in step with the tenant or another probe.
    fn interval(self) -> Duration {
        Duration::from_millis(match self {
            Self::Get => 53,
            Self::PodStart => 2_411,
            Self::EndpointChange => 701,
            Self::Dns => 23,
            Self::Ingress => 43,
        })
    }
}

impl Samples {
    pub(super) fn new(probe: Probe) -> Self {
        Self {
            probe,
            durations: Vec::new(),
            errors: 0,
            timeouts: 0,
        }
    }

    pub(super) fn delay(&self) -> Delay {
        let mut sorted = self.durations.clone();
        let interval = self.probe.interval();
        sorted.sort_unstable();
        // Corrects for coordinated omission, as HdrHistogram does.
        let missed = |wait: &Duration| wait.checked_sub(interval).filter(|rest| *rest >= interval);
        let waits: Vec<_> = sorted
            .iter()
            .flat_map(|first| std::iter::successors(Some(*first), missed))
            .collect();
        let ms =
            |duration: Option<&Duration>| duration.map_or(f64::NAN, |it| it.as_secs_f64() * 1e3);
        Delay {
            mean_ms: ms(Some(&waits.iter().sum())) / waits.len() as f64,
            p50_ms: ms(sorted.get(sorted.len() / 2)),
            max_ms: ms(sorted.last()),
            count: sorted.len(),
            errors: self.errors,
            timeouts: self.timeouts,
        }
    }

    fn collect(&mut self, stage: &Stage, client: &Client, stop: &CancellationToken) -> Result<()> {
        let get = || {
            client
                .get(&format!("{NAMESPACE}/services/steady"))
                .map(|_| true)
        };
        let request = || Ok(answering_pod(INGRESS_PORT, "steady.neighbor.example")? == "a");
        match self.probe {
            Probe::Get => self.repeat(stop, |it| Ok(it.time(get))),
            Probe::PodStart => self.repeat(stop, |it| it.start_pod(client)),
            Probe::EndpointChange => self.repeat(stop, |it| it.change_endpoint(stage, client)),
            Probe::Dns => stage
                .pod
                .enter(|| self.repeat(stop, |it| Ok(it.time(resolve))))?,
            Probe::Ingress => stage
                .outside
                .enter(|| self.repeat(stop, |it| Ok(it.time(request))))?,
        }
    }

    fn repeat(
        &mut self,
        stop: &CancellationToken,
        operation: impl Fn(&mut Self) -> Result<Duration>,
    ) -> Result<()> {
        while !stop.is_cancelled() {
            let began = Instant::now();
            let duration = operation(self)?;
            self.durations.push(duration);
            sleep(self.probe.interval().saturating_sub(began.elapsed()));
        }
        Ok(())
    }

    /// The time until `attempt` returns true. Polling adds up to 5 ms and a tenth.
    fn time(&mut self, attempt: impl Fn() -> Result<bool>) -> Duration {
        let began = Instant::now();
        loop {
            let result = attempt();
            self.errors += usize::from(result.is_err());
            match result {
                Ok(true) => return began.elapsed(),
                _ if began.elapsed() > TIMEOUT || skep_testkit::stopping() => {
                    eprintln!(
                        "{} timed out; the last result was {result:?}",
                        self.probe.name()
                    );
                    self.timeouts += 1;
                    return began.elapsed();
                }
                _ => sleep(Duration::from_millis(5) + began.elapsed() / 10),
            }
        }
    }

    /// From the creation of a pod until its status says that it is ready.
    fn start_pod(&mut self, client: &Client) -> Result<Duration> {
        let pods = format!("{NAMESPACE}/pods");
        let name = format!("new-{:x}", rand::random::<u64>());
        let path = format!("{pods}/{name}");
        let pod = stage::pod(&name, "v1").to_string();
        let created = self.time(|| {
            Ok(matches!(
                client.send(Method::POST, &pods, pod.clone()),
                201 | 409
            ))
        });
        let started = self.time(|| Ok(stage::is_ready(&client.get(&path)?)));
        client.delete(&path).map(|()| created + started)
    }

    /// From the change of a Service's selector until its node port and its Ingress reach the pod.
    fn change_endpoint(&mut self, stage: &Stage, client: &Client) -> Result<Duration> {
        let answer = |port| answering_pod(port, "moving.neighbor.example");
        let pod = if stage
            .outside
            .enter(|| answer(stage.moving_port))?
            .is_ok_and(|it| it == "a")
        {
            "b"
        } else {
            "a"
        };
        let path = format!("{NAMESPACE}/services/moving");
        let patch = json!({"spec": {"selector": {"pod": pod}}});
        let began = Instant::now();
        self.time(|| Ok(client.send(Method::PATCH, &path, patch.to_string()) == 200));
        stage.outside.enter(|| {
            self.time(|| Ok(answer(stage.moving_port)? == pod && answer(INGRESS_PORT)? == pod));
            began.elapsed()
        })
    }
}

fn resolve() -> Result<bool> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    let mut response = [0; 512];
    socket.set_read_timeout(Some(DNS_TIMEOUT))?;
    socket.send_to(DNS_QUERY, DNS_SERVER)?;
    socket.recv(&mut response)?;
    let code = response[3] & 0xf;
    let answers = response[7];
    ensure!(
        code == 0 && answers > 0,
        "the DNS server responded with code {code} and {answers} answers"
    );
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::compare;

    fn gets(each_ms: u64) -> Samples {
        Samples {
            durations: vec![Duration::from_millis(each_ms); 1_000],
            ..Samples::new(Probe::Get)
        }
    }

    #[test]
    fn an_operation_may_take_three_times_as_long() {
        assert!(compare(&gets(10), &gets(30)).passes());
        assert!(!compare(&gets(10), &gets(31)).passes());
    }

    #[test]
    fn one_stall_among_many_fast_operations_fails() {
        let mut stalled = gets(10);
        // The plain mean would rise only by a fifth, and the 99th percentile not at all.
        stalled.durations.push(Duration::from_secs(2));
        assert!(!compare(&gets(10), &stalled).passes());
    }

    #[test]
    fn a_broken_baseline_fails() {
        assert!(
            !compare(
                &Samples {
                    timeouts: 1,
                    ..gets(10)
                },
                &gets(10)
            )
            .passes()
        );
        assert!(!compare(&Samples::new(Probe::Get), &gets(10)).passes());
    }
}
