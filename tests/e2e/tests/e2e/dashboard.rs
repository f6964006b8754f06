//! Clicks through the dashboard in a real browser.

mod shop;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_e2e::TestCluster;

use crate::browser::Browser;
use crate::serve_echo;

/// One ends soon. Two talk to the Service, but only one of them may.
const PODS: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: crash}\nspec:\n  containers:\n  \
                    - {name: crash, image: 'busybox:1', command: [sh, -c, 'echo it fails; exit 3']}\n---\n\
                    apiVersion: v1\nkind: Pod\nmetadata: {name: friend, labels: {role: friend}}\nspec:\n  \
                    terminationGracePeriodSeconds: 1\n  containers:\n  \
                    - {name: client, image: 'busybox:1', command: [sh, -c, 'while :; do \
                    timeout 1 wget -q -O - http://echo/name || echo refused; sleep 1; done']}\n---\n\
                    apiVersion: v1\nkind: Pod\nmetadata: {name: stranger}\nspec:\n  \
                    terminationGracePeriodSeconds: 1\n  containers:\n  \
                    - {name: client, image: 'busybox:1', command: [sh, -c, 'while :; do \
                    timeout 1 wget -q -O - http://echo/name || echo refused; sleep 1; done']}\n---\n\
                    apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: friends}\nspec:\n  \
                    podSelector: {matchLabels: {app: echo}}\n  ingress: [{from: [{podSelector: {matchLabels: {role: friend}}}]}]\n";

/// Finds unlabelled controls, horizontal overflow on a phone, and cross-origin resources.
const FAULTS: &str = "
    const name = (e) => e.getAttribute('aria-label') || e.textContent.trim() || e.title || e.value
        || [...(e.labels ?? [])].map((label) => label.textContent.trim()).join('');
    const nameless = [...document.querySelectorAll('a, button, input:not([type=hidden]), select, textarea')]
        .filter((e) => !name(e)).map((e) => 'no name: ' + e.outerHTML);
    const wide = document.documentElement.scrollWidth > innerWidth ? ['the page is too wide'] : [];
    const others = performance.getEntriesByType('resource').map((e) => e.name)
        .filter((name) => !name.startsWith(location.origin));
    return [...nameless, ...wide, ...others];";

/// Cumulative layout shift (Layout Instability API).
const MOVED: &str = "
    return new Promise((done) => {
        let moved = 0;
        const add = (list) => list.getEntries().forEach((shift) => { moved += shift.value; });
        new PerformanceObserver(add).observe({ type: 'layout-shift', buffered: true });
        setTimeout(() => done(moved), 300);
    });";

/// Checks a page at desktop and phone width, in light and dark mode.
async fn look(browser: &Browser, name: &str) -> Result<()> {
    for (width, device) in [(1280, "desk"), (390, "phone")] {
        for (dark, time) in [(true, "dark"), (false, "light")] {
            browser.look(width, dark).await?;
            browser
                .screenshot(&format!("{name}-{device}-{time}"))
                .await?;
        }
        let faults = browser.run(FAULTS).await?;
        ensure!(faults == json!([]), "{name} on a {device}: {faults}");
    }
    browser.look(1280, false).await
}

#[test]
fn users_find_and_fix_problems_in_the_dashboard() -> Result<()> {
    let test = TestCluster::start("e2e-dashboard")?;
    serve_echo(&test)?;
    test.apply(PODS)?;
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(click_through(&test))
}

/// Starts a browser, and signs in as an administrator. Returns it with the server's URL.
async fn sign_in(test: &TestCluster, screenshots: &str) -> Result<(Browser, String)> {
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    kubectl(&["create", "serviceaccount", "jane"])?;
    let role = [
        "create",
        "clusterrolebinding",
        "jane",
        "--clusterrole=cluster-admin",
        "--serviceaccount=default:jane",
    ];
    kubectl(&role)?;
    let token = kubectl(&["create", "token", "jane"])?;
    let server = kubectl(&[
        "config",
        "view",
        "-o",
        "jsonpath={.clusters[0].cluster.server}",
    ])?;
    let browser = Browser::start(&Path::new(env!("CARGO_TARGET_TMPDIR")).join(screenshots)).await?;

    browser.look(1280, false).await?;
    browser.page.goto(&format!("{server}/ui/")).await?;
    browser.text("#token").await?;
    look(&browser, "sign-in").await?;
    browser.write("#token", token.trim()).await?;
    browser.click("button.main").await?;
    browser.text(".tiles").await?;
    Ok((browser, server))
}

async fn click_through(test: &TestCluster) -> Result<()> {
    let (browser, server) = sign_in(test, "dashboard").await?;
    // The page updates itself until the pod fails.
    browser
        .wait_for("[aria-labelledby=attention]", "crash")
        .await?;
    look(&browser, "overview").await?;

    // By keyboard: a slash moves to the filter.
    browser.page.goto(&format!("{server}/ui/pods")).await?;
    browser.wait_for("tbody", "echo-").await?;
    browser.write("main", "/").await?;
    browser
        .run(
            "document.activeElement.value = 'crash'; document.activeElement.dispatchEvent(new \
             Event('input'))",
        )
        .await?;
    browser.wait_for("#live", "crash").await?;
    let deadline = std::time::Instant::now() + skep_e2e::WITHIN;
    while browser.text("tbody").await?.contains("echo-") {
        ensure!(
            std::time::Instant::now() < deadline,
            "the filter shows other pods, too"
        );
    }
    browser.page.goto(&format!("{server}/ui/pods")).await?;
    look(&browser, "pods").await?;

    browser.click("a[href^='/ui/pods/default/friend']").await?;
    browser.wait_for("#live", "Containers").await?;
    look(&browser, "pod").await?;
    browser.click(".tabs a[href*='/shell']").await?;
    browser.wait_for("#shell-state", "Connected").await?;
    browser
        .write("#command", "echo $((6 * 7))-$HOSTNAME\u{e007}")
        .await?;
    browser.wait_for("#screen", "42-friend").await?;
    look(&browser, "shell").await?;
    browser
        .page
        .goto(&format!("{server}/ui/pods/default/crash/logs"))
        .await?;
    browser.wait_for("#log", "it fails").await?;
    look(&browser, "logs").await?;

    // The kernel's view: who talks to whom, and who may not.
    browser.page.goto(&format!("{server}/ui/network")).await?;
    browser.wait_for(".map", "stranger").await?;
    browser.wait_for(".map .why", "friends").await?;
    let lines = "return ['forwarded', 'refused'].map((kind) => document.querySelectorAll(`.map path.${kind}`).length);";
    browser.wait_for(".map", "friend\n").await?;
    ensure!(
        browser.run(lines).await? == json!([1, 1]),
        "one of the two is refused"
    );
    look(&browser, "network").await?;
    browser
        .page
        .goto(&format!("{server}/ui/services/default/echo"))
        .await?;
    let kernel = browser
        .wait_for("[aria-labelledby=kernel] tbody", "Yes")
        .await?;
    ensure!(kernel.contains("http") && kernel.contains("3"), "{kernel}");
    look(&browser, "service").await?;

    browser
        .page
        .goto(&format!("{server}/ui/deployments/default/echo"))
        .await?;
    browser
        .run("document.querySelector('#replicas').value = 4")
        .await?;
    browser.click("form[action*='/scale'] button").await?;
    browser
        .wait_for(".question", "Scale this Deployment to 4?")
        .await?;
    browser.click(".question button").await?;
    browser
        .wait_for("[role=status]", "The number of replicas is set")
        .await?;
    test.wait_for(
        &[
            "deployment",
            "echo",
            "-o",
            "jsonpath={.status.readyReplicas}",
        ],
        |ready| ready == "4",
    )?;
    browser.wait_for("#live", "4").await?;
    look(&browser, "deployment").await?;
    browser.click(".tabs a[href*='/yaml']").await?;
    browser.text("textarea").await?;
    look(&browser, "yaml").await?;

    browser
        .page
        .goto(&format!("{server}/ui/pods/default/crash"))
        .await?;
    browser.click(".actions a.danger").await?;
    browser.wait_for(".question", "Delete this Pod?").await?;
    look(&browser, "delete").await?;
    browser.click(".question button.danger").await?;
    test.wait_for(&["pods", "-o", "name"], |pods| !pods.contains("crash"))?;
    for section in [
        "workloads",
        "services",
        "storage",
        "configuration",
        "nodes",
        "events",
    ] {
        browser.page.goto(&format!("{server}/ui/{section}")).await?;
        browser.wait_for("h1", "").await?;
        look(&browser, section).await?;
    }

    // Nothing moves while a page loads. Changes of the window's size would count, too.
    browser.page.goto(&format!("{server}/ui/")).await?;
    browser.wait_for(".tiles", "Pods").await?;
    let moved = browser.run(MOVED).await?;
    ensure!(
        moved.as_f64().is_some_and(|moved| moved < 0.01),
        "the layout shifts by {moved}"
    );
    browser.click(".user button").await?;
    browser.wait_for("label", "Token").await?;
    let cookies = browser.page.get_all_cookies().await.context("cookies")?;
    ensure!(cookies.is_empty(), "the token is still there: {cookies:?}");
    let errors = browser.errors().await?;
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}
