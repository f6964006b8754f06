//! The health of devices as DRA drivers report it (KEP-4680).

use std::collections::BTreeMap;
use std::time::Duration;

use skep_clock::InstantExt as _;
use skep_devices::health::dra_resource_health_client::DraResourceHealthClient;
use skep_devices::health::{Health, Report, WatchRequest};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

/// The default and the maximum TTL of a health report.
const VALID_S: u64 = 30;
const VALID_MAX_S: u64 = 86_400;
const RETRY: Duration = Duration::from_secs(5);
/// The longest message that the API takes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Driver, pool and name.
pub(super) type DeviceId = [String; 3];
/// `Healthy`, `Unhealthy` or `Unknown` with the driver's message, for devices with a valid report.
pub(super) type Reports = BTreeMap<DeviceId, (&'static str, String)>;

/// Keeps the reports of a driver up to date until the future is dropped.
pub(super) async fn follow(driver: &str, channel: Channel, reports: &watch::Sender<Reports>) {
    let mut client = DraResourceHealthClient::new(channel);
    loop {
        if let Ok(stream) = client.node_watch_resources(WatchRequest {}).await {
            let mut stream = stream.into_inner();
            let mut valid = BTreeMap::<DeviceId, Instant>::new();
            loop {
                let until = valid.values().min().copied();
                match timeout_at(
                    until.unwrap_or_else(|| Instant::now().plus(RETRY)),
                    stream.message(),
                )
                .await
                {
                    Ok(Ok(Some(report))) => enter(driver, report, &mut valid, reports),
                    Ok(_) => break,
                    Err(_) => {}
                }
                valid.retain(|_, until| *until > Instant::now());
                retain(reports, |id| id[0] != driver || valid.contains_key(id));
            }
        }
        retain(reports, |id| id[0] != driver);
        tokio::time::sleep(RETRY).await;
    }
}

fn enter(
    driver: &str,
    report: Report,
    valid: &mut BTreeMap<DeviceId, Instant>,
    reports: &watch::Sender<Reports>,
) {
    for mut one in report.devices {
        let health = match one.health() {
            Health::Healthy => "Healthy",
            Health::Unhealthy => "Unhealthy",
            Health::Unknown => "Unknown",
        };
        let Some(device) = one.device else { continue };
        let id = [driver.to_owned(), device.pool_name, device.device_name];
        let seconds = u64::try_from(one.health_check_timeout_seconds)
            .ok()
            .filter(|seconds| *seconds > 0);
        valid.insert(
            id.clone(),
            Instant::now().plus(Duration::from_secs(
                seconds.unwrap_or(VALID_S).min(VALID_MAX_S),
            )),
        );
        one.message
            .truncate(one.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let new = (health, one.message);
        reports.send_if_modified(|all| all.insert(id, new.clone()) != Some(new));
    }
}

/// Forgets the other reports.
pub(super) fn retain(reports: &watch::Sender<Reports>, is_valid: impl Fn(&DeviceId) -> bool) {
    reports.send_if_modified(|all| {
        let before = all.len();
        all.retain(|id, _| is_valid(id));
        all.len() < before
    });
}
