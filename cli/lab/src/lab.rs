//! All subjects at one size: they serve the Services, take turns with each load, and follow
//! changes. A subject that fails is left out with its reason, and the others go on.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skep_benchmark::{Turns, Unit, World, settings};
use skep_guard::stopping;

use crate::catalog::{Catalog, Position, Protocol, Size};
use crate::daemon::Programs;
use crate::family::Family;
use crate::feed::Feed;
use crate::flows::Flows;
use crate::hosts::Node;
use crate::machine::ensure_memory;
use crate::plan::{Plan, Series};
use crate::policy;
use crate::ports::{CLOSING_TIME, HELD_MAX, join};
use crate::site::{Site, Source, address};
use crate::subject::{Path, Service, Subject, SubjectExt as _};

/// Repetitions of the full sync and of the incremental change.
const TIMES: usize = 6;
/// Repetitions stop early after this duration.
const ENOUGH: Duration = Duration::from_secs(5);
/// Memory for an endpoint in the lab and in the API server, at most.
const ENDPOINT_BYTES: u64 = 2_048;
const MIB: f64 = 1_048_576.0;

/// A subject that can be measured, and the number of its site.
type Ready = (Subject, usize);

/// All subjects that this machine can run.
pub(crate) struct Lab<'a> {
    plan: &'a Plan,
    programs: Programs,
    // Fields are dropped in this order: daemons before their API server.
    sites: Vec<Site>,
    /// `None` if no daemon is measured.
    feed: Option<Feed>,
    ready: Vec<Ready>,
}

impl<'a> Lab<'a> {
    /// Creates the hosts. Subjects that cannot have any are noted in `absent`.
    pub(crate) fn start(plan: &'a Plan, programs: Programs, absent: &mut World) -> Result<Self> {
        let mut lab = Self {
            plan,
            programs,
            feed: None,
            sites: Vec::new(),
            ready: Vec::new(),
        };
        for subject in &plan.subjects {
            match lab.site_for(subject.service()) {
                Ok(site) => lab.ready.push((*subject, site)),
                Err(error) => leave_out(absent, *subject, &error)?,
            }
        }
        ensure!(
            !lab.ready.is_empty(),
            "this machine can run none of the subjects"
        );
        Ok(lab)
    }

    pub(crate) fn subjects(&self) -> Vec<Subject> {
        self.ready.iter().map(|(subject, _)| *subject).collect()
    }

    /// Everything at one size.
    pub(crate) fn measure(&mut self, size: Size, seed: u64, world: &mut World) -> Result<()> {
        if let Err(error) =
            ensure_memory(size.services * size.endpoints, "endpoints", ENDPOINT_BYTES)
        {
            eprintln!("  left out: {error:#}");
            world.skip("", format!("{error:#}"));
            return Ok(());
        }
        let mut catalog = Catalog::new(size, &self.plan.positions).with_flows();
        let mut ready = self.program(&catalog, world)?;
        self.sites
            .iter_mut()
            .for_each(|site| site.start_churn(&catalog, self.plan.churn));
        for path in &self.plan.paths {
            eprintln!("  taking turns: {}", path.name());
            self.measure_path(&catalog, &mut ready, *path, seed, world)?;
        }
        eprintln!("  following changes");
        ready.dedup_by_key(|(_, site)| *site);
        let (daemons, others) = ready
            .iter()
            .partition(|(subject, _)| matches!(subject.service(), Service::Daemon(_)));
        self.change(&mut catalog, others, seed, world)?;
        // Last, because only daemons get these Services, and rules must not refer to them.
        for (subject, site) in daemons {
            if let Err(error) = self.announce(&mut catalog, (subject, site), world) {
                leave_out(world, subject, &error)?;
            }
            self.sites[site].stop_daemons(&self.programs, self.plan.timeout)?;
        }
        Ok(())
    }

    /// How many connections one node holds to one backend, and how often it reuses a port too
    /// early. Daemons are left out: all but Cilium only write the same rules or maps.
    pub(crate) fn measure_ports(&mut self, family: Family, world: &mut World) -> Result<()> {
        let size = Size {
            services: 1,
            endpoints: 1,
            family,
        };
        let mut catalog = Catalog::new(size, &[Position::Middle]).with_flows();
        let closing = catalog.add_closing();
        let holding = catalog.flows(true).context("no Service for flows")?;

        let mut ready = Vec::new();
        for (subject, site) in self.ready.clone() {
            if !subject.forwards_by_itself() {
                continue;
            }
            eprintln!("  holding connections: {}", subject.name());
            let hosts = &mut self.sites[site];
            let programmed = hosts
                .program(&catalog, None, self.plan.timeout)
                .and_then(|_| hosts.program_other_node(&catalog, None, self.plan.timeout));
            match programmed.and_then(|()| hosts.route(holding)?.hold(HELD_MAX)) {
                Ok(held) => {
                    check_interrupted()?;
                    world.add(
                        subject.name(),
                        "held_connections",
                        Unit::Connections,
                        held as f64,
                    );
                    ready.push((subject, site));
                }
                Err(error) => leave_out(world, subject, &error)?,
            }
        }

        // The load is light and long, so all subjects get it at once.
        eprintln!("  closing connections for {} s", CLOSING_TIME.as_secs());
        let repeated: Vec<_> = thread::scope(|scope| {
            let start = |(_, site): &Ready| {
                let route = self.sites[*site].route(&closing);
                scope.spawn(move || route?.repeated_syns(CLOSING_TIME))
            };
            let threads: Vec<_> = ready.iter().map(start).collect();
            threads.into_iter().map(join).collect()
        });
        check_interrupted()?;
        for ((subject, _), repeated) in ready.into_iter().zip(repeated) {
            match repeated {
                Ok(rate) => world.add(subject.name(), "repeated_syns_per_1000", Unit::Count, rate),
                Err(error) => leave_out(world, subject, &error)?,
            }
        }
        Ok(())
    }

    /// The site for a service implementation. Creates it if needed.
    fn site_for(&mut self, service: Service) -> Result<usize> {
        if let Some(known) = self.sites.iter().position(|site| site.service == service) {
            return Ok(known);
        }
        if let Service::Daemon(daemon) = service {
            daemon.check(&self.programs)?;
        }
        let endpoints = self
            .plan
            .sizes
            .iter()
            .map(|size| size.endpoints as u16)
            .max()
            .unwrap_or(1);
        // A daemon sizes its maps for the cluster that it starts in. For later catalogs they grow.
        let sizes = self
            .plan
            .sizes
            .first()
            .map(|it| skep_bpf::Sizes::for_services(it.services, it.services * it.endpoints));
        let sizes = sizes.unwrap_or_default();
        let site = Site::start(service, endpoints, sizes, self.plan.routing)?;
        if let Service::Daemon(_) = service {
            let feed = self.feed.take().map_or_else(Feed::new, Ok)?;
            let feed = self.feed.insert(feed);
            for node in Node::ALL {
                let number = self.sites.len() * Node::ALL.len() + node as usize;
                feed.connect(site.node(node), number as u8)?;
            }
        }
        self.sites.push(site);
        Ok(self.sites.len() - 1)
    }

    /// Serves the catalog everywhere. Returns the subjects that do.
    fn program(&mut self, catalog: &Catalog, world: &mut World) -> Result<Vec<Ready>> {
        let has_policy = self.plan.has_policy;
        let fed = self
            .feed
            .as_mut()
            .filter(|_| catalog.size.family == Family::Ipv4)
            .map(|feed| {
                eprintln!("  creating the Services in an API server");
                feed.start(&self.programs.skep, &catalog.services)
                    .and_then(|()| {
                        if has_policy {
                            policy::create(feed)
                        } else {
                            Ok(())
                        }
                    })
                    .map_err(|error| format!("{error:#}"))
            });
        let source = self.feed.as_ref().map(|feed| Source {
            programs: &self.programs,
            feed,
        });
        let mut ready = Vec::new();
        for (index, site) in self.sites.iter_mut().enumerate() {
            let subjects: Vec<Ready> = self
                .ready
                .iter()
                .copied()
                .filter(|(_, site)| *site == index)
                .collect();
            let programmed = match (&fed, site.service) {
                (_, Service::None) => Ok(()),
                (Some(Err(error)), Service::Daemon(_)) => Err(anyhow::anyhow!("{error}")),
                _ => program(
                    site,
                    subjects[0].0,
                    catalog,
                    (source.as_ref(), self.plan.timeout),
                    world,
                ),
            };
            let programmed = match programmed {
                Ok(()) if has_policy => site.protect(catalog.size.family),
                other => other,
            };
            match programmed {
                Ok(()) => ready.extend(subjects),
                Err(error) => subjects
                    .iter()
                    .try_for_each(|(subject, _)| leave_out(world, *subject, &error))?,
            }
        }
        Ok(ready)
    }

    /// All series of a path, while each subject has its flows open on it.
    fn measure_path(
        &mut self,
        catalog: &Catalog,
        ready: &mut Vec<Ready>,
        path: Path,
        seed: u64,
        world: &mut World,
    ) -> Result<()> {
        let mut series = self.plan.series(catalog.size);
        series.retain(|series| series.path == path);
        let mut taking = ready.clone();
        taking.retain(|(subject, _)| series.iter().any(|series| subject.takes(path, series.load)));
        thread::scope(|scope| {
            let mut flows = BTreeMap::new();
            for (subject, site) in taking {
                check_interrupted()?;
                match self.sites[site].open_flows(scope, catalog, (subject, path), self.plan.flows)
                {
                    Ok(open) => drop(flows.insert(subject, open)),
                    Err(error) => {
                        leave_out(world, subject, &error.context(path.name()))?;
                        ready.retain(|(other, _)| *other != subject);
                    }
                }
            }
            series.iter().try_for_each(|series| {
                self.take_turns(catalog, &flows, ready, *series, seed, world)
            })
        })
    }

    /// Subjects that fail are removed from `ready`.
    fn take_turns(
        &mut self,
        catalog: &Catalog,
        flows: &BTreeMap<Subject, Flows>,
        ready: &mut Vec<Ready>,
        Series {
            path,
            load,
            position,
            rounds,
        }: Series,
        seed: u64,
        world: &mut World,
    ) -> Result<()> {
        let at = settings([("path", path.name()), ("position", position.name())]);
        let protocol = if load.is_udp() {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        let mut taking: Vec<Ready> = ready
            .iter()
            .copied()
            .filter(|(subject, _)| subject.takes(path, load))
            .collect();
        // The first subject has a second turn, which shows whether this host can repeat a result.
        let control_turn = taking.len();
        let mut control = World::new(world.settings.clone());
        taking.extend(taking.first().copied());

        for turn in Turns::new(taking.len(), rounds, seed) {
            check_interrupted()?;
            let (subject, site) = taking[turn.subject];
            if !ready.contains(&(subject, site)) {
                continue;
            }
            let client = (subject, path);
            let target = address(catalog, subject, path, position, protocol)?;
            let checked = turn.round.map_or_else(
                || self.sites[site].check(client, target, load.is_udp()),
                |_| Ok(()),
            );
            let changes = (self.feed.as_ref(), self.plan.timeout);
            match checked.and_then(|()| {
                self.sites[site].take_turn(client, load, target, &flows[&subject], changes)
            }) {
                Ok(_) if turn.round.is_none() => {}
                Ok(measurements) => {
                    let is_control = turn.subject == control_turn;
                    let record = if is_control {
                        &mut control
                    } else {
                        &mut *world
                    };
                    for (metric, unit, value) in measurements {
                        record.add_at(subject.name(), metric, unit, &at, value);
                    }
                }
                Err(error) => {
                    leave_out(
                        world,
                        subject,
                        &error.context(format!("from {load:?} on {} on", path.name())),
                    )?;
                    ready.retain(|(other, _)| *other != subject);
                }
            }
        }
        world.drop_unsteady(&control.rows);
        Ok(())
    }

    /// One more Service, and then another endpoint of it, while clients connect to another one.
    fn change(
        &mut self,
        catalog: &mut Catalog,
        mut subjects: Vec<Ready>,
        seed: u64,
        world: &mut World,
    ) -> Result<()> {
        subjects.retain(|(subject, _)| subject.service() != Service::None);
        let mut spent = vec![Duration::ZERO; subjects.len()];
        let turns: Vec<usize> = Turns::new(subjects.len(), TIMES - 1, seed)
            .map(|turn| turn.subject)
            .collect();
        for round in turns.chunks(subjects.len().max(1)) {
            let round: Vec<usize> = round
                .iter()
                .copied()
                .filter(|turn| spent[*turn] < ENOUGH)
                .collect();
            for metric in ["program_new", "program_one"] {
                if metric == "program_new" {
                    catalog.add_filler();
                } else {
                    catalog
                        .services
                        .last_mut()
                        .context("no Service")?
                        .move_endpoint();
                }
                for turn in &round {
                    check_interrupted()?;
                    let (subject, site) = subjects[*turn];
                    match self.sites[site].change_last(catalog, self.plan.timeout) {
                        Ok(programmed) => {
                            spent[*turn] += programmed.took;
                            world.add(
                                subject.name(),
                                metric,
                                Unit::Milliseconds,
                                ms(programmed.took),
                            );
                            world.add(
                                subject.name(),
                                "failed_connections",
                                Unit::Count,
                                programmed.failed as f64,
                            );
                        }
                        Err(error) => {
                            spent[*turn] += ENOUGH;
                            leave_out(world, subject, &error.context(metric))?;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// More Services by the API, for one daemon while the others are stopped. The first does not
    /// count: with it, the daemon catches up.
    fn announce(
        &mut self,
        catalog: &mut Catalog,
        (subject, site): Ready,
        world: &mut World,
    ) -> Result<()> {
        let feed = self.feed.as_ref().context("no API server")?;
        let mut spent = Duration::ZERO;
        for round in 0..=TIMES {
            let took =
                self.sites[site].announce(catalog.add_answering(), feed, self.plan.timeout)?;
            if round > 0 {
                world.add(subject.name(), "new_service", Unit::Milliseconds, ms(took));
                spent += took;
            }
            if spent > ENOUGH {
                break;
            }
        }
        Ok(())
    }
}

/// Serves the catalog several times on the first node, unless that takes long, and then on the
/// other.
fn program(
    site: &mut Site,
    subject: Subject,
    catalog: &Catalog,
    (source, timeout): (Option<&Source<'_>>, Duration),
    world: &mut World,
) -> Result<()> {
    eprintln!("  programming {}", subject.name());
    let began = Instant::now();
    for _ in 0..TIMES {
        check_interrupted()?;
        let programmed = site.program(catalog, source, timeout)?;
        let mut add = |metric, unit, sample| world.add(subject.name(), metric, unit, sample);
        if let Service::Daemon(_) = site.service {
            add("daemon_start", Unit::Milliseconds, ms(programmed.took));
            add("daemon_memory", Unit::Mebibytes, programmed.memory / MIB);
        } else {
            add("program_all", Unit::Milliseconds, ms(programmed.took));
            add("kernel_memory", Unit::Mebibytes, programmed.memory / MIB);
            add("failed_connections", Unit::Count, programmed.failed as f64);
        }
        if began.elapsed() > ENOUGH {
            break;
        }
    }
    site.program_other_node(catalog, source, timeout)
}

/// Notes why a subject is missing, unless the reason is an interruption.
fn leave_out(world: &mut World, subject: Subject, error: &anyhow::Error) -> Result<()> {
    check_interrupted()?;
    eprintln!("  left out: {}: {error:#}", subject.name());
    world.skip(subject.name(), format!("{error:#}"));
    Ok(())
}

fn check_interrupted() -> Result<()> {
    ensure!(
        !stopping(),
        "interrupted: rerun with --resume to continue at this size"
    );
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
