//! Eviction and garbage collection options. The flags have the upstream kubelet's names.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skep_flags::duration;
use skep_noded::{Signal, Threshold};

/// Node-pressure eviction and garbage collection options, as in the kubelet.
#[derive(clap::Args)]
pub(super) struct Eviction {
    /// Thresholds that trigger immediate eviction. Signals: memory.available, nodefs.available,
    /// nodefs.inodesFree, pid.available; omitted signals keep their defaults [default:
    /// memory.available<100Mi,nodefs.available<10%,nodefs.inodesFree<5%,pid.available<5%].
    #[arg(long, value_delimiter = ',', value_name = "SIGNAL<AMOUNT,…")]
    eviction_hard: Vec<Threshold>,
    /// Thresholds that trigger graceful eviction once they have been met for a grace period.
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "SIGNAL<AMOUNT,…",
        requires = "eviction_soft_grace_period"
    )]
    eviction_soft: Vec<Threshold>,
    /// Grace periods for the soft thresholds, e.g. memory.available=90s.
    #[arg(long, value_delimiter = ',', value_name = "SIGNAL=DURATION,…", value_parser = signal_time)]
    eviction_soft_grace_period: Vec<(Signal, Duration)>,
    /// Maximum termination grace period for pods in a soft eviction.
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    eviction_max_pod_grace_period: u32,
    /// Duration to wait before clearing a pressure condition.
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "DURATION")]
    eviction_pressure_transition_period: Duration,
    /// Disk usage, in percent, above which unused images are removed. 100 disables this.
    #[arg(long, default_value_t = 85, value_parser = clap::value_parser!(u8).range(..=100), value_name = "PERCENT")]
    #[arg(overrides_with = "image_gc_high_threshold")]
    image_gc_high_threshold: u8,
    /// Disk usage, in percent, that image garbage collection frees down to.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u8).range(..=100), value_name = "PERCENT")]
    image_gc_low_threshold: u8,
    /// Maximum time that an image may stay unused before it is removed, counted from the daemon's
    /// start at the earliest [default: no limit].
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    image_maximum_gc_age: Option<Duration>,
    /// Maximum size of a container log file before it is rotated.
    #[arg(long, default_value = "10Mi", value_parser = bytes, value_name = "AMOUNT")]
    container_log_max_size: u64,
    /// Maximum number of log files per container.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(2..), value_name = "COUNT")]
    container_log_max_files: u32,
}

impl Eviction {
    pub(super) fn options(&self) -> Result<skep_noded::EvictionOptions> {
        let mut options = skep_noded::EvictionOptions {
            pressure_transition: self.eviction_pressure_transition_period,
            image_gc_high_percent: self.image_gc_high_threshold,
            image_gc_low_percent: self.image_gc_low_threshold,
            image_age_max: self.image_maximum_gc_age.filter(|age| !age.is_zero()),
            pod_grace_max_s: self.eviction_max_pod_grace_period,
            log_bytes_max: self.container_log_max_size,
            log_files_max: self.container_log_max_files,
            ..Default::default()
        };
        if options.image_gc_low_percent > options.image_gc_high_percent {
            bail!("--image-gc-low-threshold must not be above --image-gc-high-threshold");
        }
        for given in &self.eviction_hard {
            options
                .thresholds
                .retain(|earlier| earlier.signal != given.signal);
            options.thresholds.push(*given);
        }
        for soft in &self.eviction_soft {
            let time = self
                .eviction_soft_grace_period
                .iter()
                .find(|(signal, _)| *signal == soft.signal);
            let signal = soft.signal;
            let (_, grace) = time.with_context(|| {
                format!(
                    "--eviction-soft {signal}: missing grace period, e.g. \
                     --eviction-soft-grace-period {signal}=90s"
                )
            })?;
            options.thresholds.push(Threshold {
                grace: *grace,
                ..*soft
            });
        }
        Ok(options)
    }
}

fn bytes(text: &str) -> Result<u64, String> {
    skep_noded::Reserved::new("memory", &Quantity(text.to_owned()))
        .map(|amount| amount.memory_bytes)
}

/// `SIGNAL=DURATION`
fn signal_time(text: &str) -> Result<(Signal, Duration)> {
    let (signal, time) = text
        .split_once('=')
        .with_context(|| format!("{text:?} is not SIGNAL=DURATION"))?;
    Ok((signal.parse()?, duration(time)?))
}
