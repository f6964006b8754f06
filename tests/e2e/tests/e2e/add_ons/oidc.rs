//! PyJWT verifies a pod's token as a cloud does, knowing only the issuer's URL.

use std::fs;
use std::process::Command;

use anyhow::Result;
use skep_e2e::TestFleet;
use skep_testkit::cluster::read;
use skep_testkit::fleet::SERVER;

use crate::fleet::wait_ready;

const DISCOVERY: &str = include_str!("../../../../../deploy/examples/token-discovery.yaml");
/// A name of the API server that differs from the default issuer.
const ISSUER: &str = "https://kubernetes.default.svc";

const VERIFY: &str = "
import json, sys, urllib.request, jwt
issuer = sys.argv[1]
token = open('/cloud/token').read()
provider = json.load(urllib.request.urlopen(issuer + '/.well-known/openid-configuration'))
assert provider['issuer'] == issuer and 'RS256' in provider['id_token_signing_alg_values_supported']
key = jwt.PyJWKClient(provider['jwks_uri']).get_signing_key_from_jwt(token).key
print(jwt.decode(token, key, algorithms=['RS256'], audience='cloud', issuer=issuer)['sub'])
";

const CALL_API: &str = "
import urllib.request
token = open('/var/run/secrets/kubernetes.io/serviceaccount/token').read()
headers = {'Authorization': 'Bearer ' + token}
urllib.request.urlopen(urllib.request.Request('https://kubernetes.default/apis', headers=headers))
";

fn start_pod(test: &TestFleet, name: &str) -> Result<()> {
    test.apply(&format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: localhost/debian-pyjwt:2
      command: [sleep, '3600']
      env: [{{name: SSL_CERT_FILE, value: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}}]
      volumeMounts: [{{name: cloud, mountPath: /cloud}}]
  volumes:
    - name: cloud
      projected: {{sources: [{{serviceAccountToken: {{path: token, audience: cloud}}}}]}}
"
    ))?;
    wait_ready(test, &[name])
}

fn python(test: &TestFleet, pod: &str, script: &str) -> Result<String> {
    let command = ["exec", pod, "--", "python3", "-c", script, ISSUER];
    test.fleet.kubectl(&command)
}

#[test]
fn a_new_issuer_and_an_rsa_key_satisfy_a_verifier_and_keep_running_pods_tokens() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("config.yaml");
    fs::write(&config, "server: {}")?;
    let server_args = vec!["--config".to_owned(), config.display().to_string()];
    let mut test = super::start("e2e-oidc", server_args)?;
    test.apply(DISCOVERY)?;
    start_pod(&test, "before")?;

    let key = dir.path().join("key.pem");
    read(Command::new("openssl").args(["genrsa", "-out"]).arg(&key))?;
    let settings = serde_json::json!({"server": {
        "service-account-issuer": [ISSUER],
        "api-audiences": [ISSUER, "api"],
        "service-account-jwks-uri": format!("{ISSUER}/openid/v1/jwks"),
        "service-account-signing-key-file": key,
    }});
    fs::write(&config, settings.to_string())?;
    test.fleet.stop_server(SERVER)?;
    test.fleet.start_server(SERVER)?;
    start_pod(&test, "after")?;

    let subject = python(&test, "after", VERIFY)?;
    assert_eq!(subject.trim(), "system:serviceaccount:default:default");
    python(&test, "after", CALL_API)?;
    python(&test, "before", CALL_API)?;
    // Its tokens are still those of the old issuer and key.
    let refusal = python(&test, "before", VERIFY).unwrap_err();
    assert!(format!("{refusal:#}").contains("InvalidAlgorithmError"));
    Ok(())
}
