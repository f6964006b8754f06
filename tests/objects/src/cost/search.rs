//! Hill climbing from each example, with the cluster's CPU time per byte as the score.

use std::collections::HashSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::Value;

use super::case::{Case, Cost, Goal};
use super::client::{Client, tenant_request};
use super::cpu::Meter;
use super::stage::{NAMESPACE, Stage};
use super::{Options, pattern};
use crate::generate::{Generator, find_growing, shifted};
use crate::grammar;
use crate::schema::Kind;

/// Growth slows down as a trial approaches this CPU time, so that no trial takes the whole search.
const TRIAL_CPU_MS: f64 = 6_000.0;
/// An object that keeps the cluster busy for this long is deleted.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A change is kept if it has this share of the best score: some pay off only with a later one.
const KEPT_SHARE: f64 = 0.8;
/// A change that multiplies the score by this is more than noise, so growth follows it.
const CLEAR_GAIN: f64 = 1.4;
/// Twice this fits into the headers of a request.
const TEXT_BYTES_MAX: usize = 30_000;

struct Climb<'a> {
    kind: &'a Kind,
    current: Case,
    best: Case,
    /// The parts that the last trial grew, if it was a clear gain.
    momentum: Option<Vec<String>>,
    first_score: f64,
    spent: Duration,
}

struct Search<'a> {
    stage: &'a Stage,
    meter: &'a mut Meter,
    client: Client,
    /// Stores what the tenant may store. The tenant's own writes are paced.
    admin: Client,
    generator: Generator<'a>,
    trials: usize,
}

/// Returns the costliest case from each start, worst first. Each is written as soon as it is found.
pub(super) fn run(
    stage: &Stage,
    meter: &mut Meter,
    options: &Options,
    from: Vec<Case>,
    out: &Path,
) -> Result<Vec<Case>> {
    if options.search_seconds == 0 {
        return Ok(from);
    }
    let are_ordinary = from.is_empty();
    let starts = if are_ordinary {
        examples(&stage.schemas.select(&options.kinds)?)
    } else {
        from
    };
    let generator = Generator::new(&stage.schemas, options.seed.unwrap_or_else(rand::random));
    meter.settle_fully()?;
    let client = Client::connect(&stage.tenant)?;
    let admin = Client::connect(&stage.admin)?;
    let mut search = Search {
        stage,
        meter,
        client,
        admin,
        generator,
        trials: 0,
    };
    let began = Instant::now();
    let mut climbs = Vec::new();
    for mut best in starts {
        best.cost = search.measure(&best)?;
        let kind = stage.kind(&best)?;
        let first_score = best.cost.us_per_byte();
        let status = best.cost.status;
        let is_valid = status == 201 || best.goal == Goal::Request;
        ensure!(
            is_valid || !are_ordinary,
            "{} of examples.yaml got the status {status}",
            best.example
        );
        best.write(out)?;
        let current = best.clone();
        let momentum = None;
        climbs.push(Climb {
            kind,
            current,
            best,
            momentum,
            first_score,
            spent: Duration::ZERO,
        });
    }
    while began.elapsed().as_secs() < options.search_seconds.into() {
        // The last third goes to the objects that the measurement would use.
        let cases = ranking(&climbs);
        let is_late = began.elapsed().as_secs() > (options.search_seconds / 3 * 2).into();
        let leaders = worst(&cases, options.worst.into());
        let open = climbs
            .iter_mut()
            .filter(|climb| !is_late || leaders.contains(&&climb.best));
        let climb = open.min_by(|a, b| a.charge().total_cmp(&b.charge()));
        search.step(
            climb.context("examples.yaml has no object of these kinds")?,
            out,
        )?;
    }
    eprintln!(
        "tried {} objects in {} s",
        search.trials,
        began.elapsed().as_secs()
    );
    Ok(ranking(&climbs))
}

/// Of sorted cases, the worst writes of `count` kinds, and half as many of the worst requests.
pub(super) fn worst(cases: &[Case], count: usize) -> Vec<&Case> {
    let with = |goal| cases.iter().filter(move |case| case.goal == goal);
    let mut kinds = HashSet::new();
    let writes = with(Goal::Write).filter(|case| kinds.insert(case.object["kind"].to_string()));
    writes
        .take(count)
        .chain(with(Goal::Request).take(count.div_ceil(2)))
        .collect()
}

fn ranking(climbs: &[Climb<'_>]) -> Vec<Case> {
    let mut cases: Vec<_> = climbs.iter().map(|climb| climb.best.clone()).collect();
    cases.sort_by(|a, b| b.cost.us_per_byte().total_cmp(&a.cost.us_per_byte()));
    cases
}

fn examples(kinds: &[&Kind]) -> Vec<Case> {
    let kinds = kinds
        .iter()
        .filter(|kind| kind.is_namespaced && kind.api_version.ends_with("v1"));
    let examples = kinds.flat_map(|kind| &kind.examples);
    let cases = examples.flat_map(|(name, object)| {
        [Goal::Write, Goal::Request].map(|it| Case::new(name, object, it))
    });
    cases
        .filter(|case| case.goal == Goal::Write || case.host().is_some())
        .collect()
}

impl Climb<'_> {
    /// The climb with the lowest charge is next. Those that have gained get more of the time.
    fn charge(&self) -> f64 {
        self.spent.as_secs_f64() / (self.best.cost.us_per_byte() / self.first_score).clamp(1.0, 4.0)
    }
}

impl<'a> Search<'a> {
    fn step(&mut self, climb: &mut Climb<'a>, out: &Path) -> Result<()> {
        let began = Instant::now();
        let mut case = climb.current.clone();
        let grown = match climb.momentum.take() {
            Some(parts) => self.grow(climb.kind, &mut case, parts),
            None if self.generator.random.random_bool(0.5) => {
                self.grow(climb.kind, &mut case, Vec::new())
            }
            None => {
                self.change(climb.kind, &mut case);
                Vec::new()
            }
        };
        if case != climb.current && case.render(0).is_ok() {
            case.cost = match self.measure(&case) {
                Ok(cost) => cost,
                Err(error) => {
                    return case
                        .write(out)
                        .and(Err(error.context(format!("try {}.json", case.name()))));
                }
            };
            let score = case.cost.us_per_byte();
            let best_score = climb.best.cost.us_per_byte();
            let is_gain = score > best_score * CLEAR_GAIN;
            if is_gain {
                eprintln!(
                    "{}: {:.0} ms of CPU time for {} bytes",
                    case.name(),
                    case.cost.cpu_ms,
                    case.cost.bytes
                );
                climb.momentum = Some(grown);
            }
            if score > best_score {
                case.write(out)?;
                climb.best = case.clone();
            }
            // Noise must not lead to objects that are refused, from which few changes lead back.
            if is_gain
                || (score > best_score * KEPT_SHARE
                    && case.cost.status == climb.current.cost.status)
            {
                climb.current = case;
            }
        }
        climb.spent += began.elapsed();
        Ok(())
    }

    /// Grows these parts, or else up to three random ones. Returns the parts.
    fn grow(&mut self, kind: &Kind, case: &mut Case, mut parts: Vec<String>) -> Vec<String> {
        if parts.is_empty() {
            let count = self.generator.pick(&[1, 1, 2, 2, 3]);
            parts = growing(&case.object)
                .sample(&mut self.generator.random, count)
                .cloned()
                .collect();
        }
        let factor_max = (TRIAL_CPU_MS / case.cost.cpu_ms)
            .powf(1.0 / parts.len() as f64)
            .clamp(1.5, 64.0);
        for part in &parts {
            let count = case.counts.entry(part.clone()).or_insert(1);
            let factor = factor_max.min(self.generator.pick(if *count == 1 {
                &[16., 32., 64.]
            } else {
                &[1.5, 3., 6.]
            }));
            let count_max = self
                .copies_max(kind, &case.object, part)
                .unwrap_or(usize::MAX);
            *count = ((*count as f64 * factor).ceil() as usize).min(count_max);
        }
        if case.goal == Goal::Request && self.generator.random.random_bool(0.3) {
            case.text_bytes = self
                .generator
                .pick(&[1_000, 4_000, 8_000, 16_000, TEXT_BYTES_MAX]);
        }
        parts
    }

    /// How often the schema lets a list have its last item.
    fn copies_max(&self, kind: &Kind, object: &Value, pointer: &str) -> Option<usize> {
        let schema = pointer
            .split('/')
            .skip(1)
            .fold(&kind.schema, |schema, key| {
                let schema = self.stage.schemas.resolve(schema).1;
                schema.get("items").unwrap_or(&schema["properties"][key])
            });
        Some(
            (schema["maxItems"].as_u64()? as usize)
                .saturating_sub(object.pointer(pointer)?.as_array()?.len())
                + 1,
        )
    }

    /// Replaces a string, sets annotations or changes a field.
    fn change(&mut self, kind: &'a Kind, case: &mut Case) {
        let strings = grammar::strings(&case.object);
        let random = &mut self.generator.random;
        let weight = |(_, syntax): &(String, &str)| if *syntax == grammar::REGEX { 10 } else { 1 };
        match strings.choose_weighted(random, weight) {
            Ok((pointer, syntax)) if random.random_bool(0.7) => {
                let text = match *syntax {
                    grammar::REGEX => pattern::generate(case.goal, random),
                    _ => grammar::generate(syntax, random),
                };
                if let Some(value) = case.object.pointer_mut(pointer) {
                    *value = text.into();
                }
                case.counts.remove(pointer);
            }
            _ if random.random_bool(0.4) => grammar::annotate(&kind.name, &mut case.object, random),
            // Not the metadata, where a finalizer would keep the object.
            _ => self.generator.mutate(
                &kind.schema["properties"]["spec"],
                "spec",
                &mut case.object["spec"],
            ),
        }
    }

    /// Applies a new revision of the case, so that no cache hides its cost, and deletes it.
    fn measure(&mut self, case: &Case) -> Result<Cost> {
        self.trials += 1;
        let collection = self.stage.kind(case)?.path(NAMESPACE);
        let body = case.render(self.trials)?.to_string();
        let mut cost = Cost {
            bytes: body.len(),
            ..Cost::default()
        };
        let mut before = self.meter.usage()?;
        let is_allowed = self.client.send(
            Method::POST,
            &format!("{collection}?dryRun=All"),
            body.clone(),
        ) == 201;
        if case.goal == Goal::Write {
            cost.dry_run_ms = self.meter.usage()?.all_ms - before.all_ms;
        }
        cost.status = if is_allowed {
            &self.admin
        } else {
            &self.client
        }
        .send(Method::POST, &collection, body);
        let mut is_idle = self.meter.settle(SETTLE_TIMEOUT)?;
        let mut requested = None;
        if case.goal == Goal::Request {
            let request = tenant_request(&case.host().unwrap_or_default(), case.text_bytes);
            before = self.meter.usage()?;
            if cost.status == 201 && is_idle {
                (cost.bytes, cost.status) = (request.len(), self.stage.request(case, &request)?);
            }
            requested = Some(self.meter.usage()?);
        }
        self.client.delete(&format!(
            "{collection}/{}?gracePeriodSeconds=0",
            case.name()
        ))?;
        is_idle &= self.meter.settle(SETTLE_TIMEOUT)?;
        if !is_idle {
            self.meter.settle_fully()?;
        }
        let after = requested.unwrap_or(self.meter.usage()?);
        let children_ms = after.children_ms - before.children_ms;
        // The daemon has no part in a request, and its background work would outweigh most.
        let cpu_ms = if case.goal == Goal::Request {
            children_ms
        } else {
            after.all_ms - before.all_ms
        };
        Ok(Cost {
            cpu_ms,
            children_ms,
            ..cost
        })
    }
}

/// The strings that can be joined, and the lists and maps whose copied items would differ. Without
/// any, all lists.
fn growing(object: &Value) -> Vec<String> {
    let mut lists = Vec::new();
    find_growing(object, "", &mut lists, &mut Vec::new());
    let differs = |pointer: &&String| {
        object
            .pointer(pointer)
            .is_some_and(|it| it.is_object() || shifted(it, "", 1) != *it)
    };
    let strings = grammar::strings(object)
        .into_iter()
        .filter(|(_, syntax)| grammar::separator(syntax).is_some());
    let parts: Vec<_> = lists
        .iter()
        .filter(differs)
        .cloned()
        .chain(strings.map(|(pointer, _)| pointer))
        .collect();
    if parts.is_empty() { lists } else { parts }
}
