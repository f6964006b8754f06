#!/usr/bin/env python3
"""Measures what sleeping Services cost, and how long a client waits once its pod is ready.

    ./x cluster --name sleep up --nodes 2
    tests/sleeping-services.py sleep 2000    # as root, with kubectl on PATH

It compares the daemons' idle CPU time with ordinary and with sleeping Services, each with a Deployment
at zero, in alternating rounds. Then it wakes 20 Services at once, again and again, from a pod.
"""
import base64, ctypes, http.client, json, os, socket, ssl, statistics, subprocess, sys, tempfile, threading, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

CLUSTER, COUNT = sys.argv[1], int(sys.argv[2])
STATE, NAMESPACE = f"/var/lib/skep/{CLUSTER}/", "sleeping"
SERVICES, DEPLOYMENTS = f"/api/v1/namespaces/{NAMESPACE}/services", f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"
CPU_ROUNDS, CPU_ROUND_S = 2, 30
AT_ONCE, WAKE_ROUNDS = 20, 10
# Longer than a round of wakes, or the first Services would go to sleep during it.
IDLE_S = 10
os.environ["KUBECONFIG"] = STATE + "admin.kubeconfig"


def run(command):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


def connector():
    config = json.loads(run("kubectl config view --raw --minify --flatten -o json"))
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
        context.load_cert_chain(file.name)
    return lambda: http.client.HTTPSConnection(cluster["server"].split("/")[2], context=context)


def request(method, path, body=None):
    if not hasattr(local, "connection"):
        local.connection = connect()
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    local.connection.request(method, path, body and json.dumps(body), {"Content-Type": kind})
    response = local.connection.getresponse()
    text = response.read()
    assert response.status < 300, f"{path}: {response.status} {text}"
    return json.loads(text)


def for_each(action, items):
    with ThreadPoolExecutor(AT_ONCE) as pool:
        return list(pool.map(action, items))


def create(name):
    labels = {"app": name}
    probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1}
    container = {"name": "server", "image": "skep-echo:v1", "args": ["serve", "--drain-ms=0"], "readinessProbe": probe}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    request("POST", DEPLOYMENTS, {"metadata": {"name": name}, "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}})
    service = {"metadata": {"name": name}, "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}}
    return request("POST", SERVICES, service)["spec"]["clusterIP"]


def annotate(names, sleeps):
    def one(name):
        values = {"idle-seconds": str(IDLE_S), "scale-target": f"deployment/{name}"}
        annotations = {f"service.skep.io/{key}": value if sleeps else None for key, value in values.items()}
        request("PATCH", f"{SERVICES}/{name}", {"metadata": {"annotations": annotations}})

    for_each(one, names)
    for_each(lambda name: wait_for(name, "True" if sleeps else None), names)


def wait_for(name, asleep):
    conditions = lambda: request("GET", f"{SERVICES}/{name}")["status"].get("conditions", [])
    while next((it["status"] for it in conditions() if it["type"] == "Asleep"), None) != asleep:
        time.sleep(0.5)


def cpu_ms(part):
    pids = run(f"pgrep -f '^[^ ]*skep {part} .*{STATE}'").split()
    ticks = sum(int(field) for pid in pids for field in Path(f"/proc/{pid}/stat").read_text().split()[13:15])
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")


def wait_until_quiet():
    """Waits for the controllers' backlog: until the server uses less than a tenth of a CPU."""
    while True:
        before = cpu_ms("server")
        time.sleep(5)
        if cpu_ms("server") - before < 500:
            return


def measure_cpu(names):
    used = {(sleeps, part): 0 for sleeps in [False, True] for part in ["server", "node"]}
    for sleeps in [False, True] * CPU_ROUNDS:
        annotate(names, sleeps)
        wait_until_quiet()
        before = {part: cpu_ms(part) for part in ["server", "node"]}
        time.sleep(CPU_ROUND_S)
        for part, start in before.items():
            used[sleeps, part] += cpu_ms(part) - start
    for part in ["server", "node"]:
        ordinary, sleeping = used[False, part], used[True, part]
        print(f"{part}: {sleeping:.0f} ms of CPU time asleep, {ordinary:.0f} ms ordinary: {sleeping / ordinary:.2f}", flush=True)


def watch_readiness(ready):
    connection = connect()
    connection.request("GET", f"/api/v1/namespaces/{NAMESPACE}/pods?watch=1")
    for line in connection.getresponse():
        seen, pod = time.monotonic(), json.loads(line)["object"]
        if any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", [])):
            ready.setdefault(pod["metadata"]["labels"]["app"], seen)


def measure_wakes(addresses):
    run(f"kubectl -n {NAMESPACE} run client --image=busybox:1 -l app=client -- sleep 86399")
    run(f"kubectl -n {NAMESPACE} wait pod/client --for=condition=Ready --timeout=2m")
    netns = os.open(f"/proc/{run('pgrep -nfx sleep.86399').strip()}/ns/net", os.O_RDONLY)
    ready, delays = {}, []
    threading.Thread(target=watch_readiness, args=[ready], daemon=True).start()

    def call(name):
        assert ctypes.CDLL(None).setns(netns, 0) == 0
        with socket.create_connection((addresses[name], 80), timeout=60) as client:
            client.sendall(b"GET /name HTTP/1.0\r\n\r\n")
            assert client.recv(99).startswith(b"HTTP/")
            return time.monotonic()

    for _ in range(WAKE_ROUNDS):
        for_each(lambda name: wait_for(name, "True"), addresses)
        run(f"kubectl -n {NAMESPACE} wait pods -l app!=client --for=delete --timeout=2m")
        ready.clear()
        answered = for_each(call, addresses)
        time.sleep(1)
        delays += [1000 * (end - ready[name]) for name, end in zip(addresses, answered)]
    cuts = statistics.quantiles(delays, n=100, method="inclusive")
    print(f"from ready to answered, {len(delays)} wakes: p50 {cuts[49]:.0f} ms, p90 {cuts[89]:.0f} ms, p99 {cuts[98]:.0f} ms")


connect, local = connector(), threading.local()
run(f"kubectl create namespace {NAMESPACE}")
names = [f"service-{number}" for number in range(COUNT)]
addresses = dict(zip(names, for_each(create, names)))
measure_cpu(names)
measure_wakes({name: addresses[name] for name in names[:AT_ONCE]})
run(f"kubectl delete namespace {NAMESPACE} --wait=false")
