#!/usr/bin/env python3
"""Creates many Services in a cluster of `./x cluster`, uses them, and prints times and memory.

    ./x cluster --name many up --release --nodes 1
    tests/many-services.py many 100000 5000    # with kubectl and skep on PATH

Each namespace has 1,000 Services. Each Service has an EndpointSlice with the same two pods.
The optional last number adds Services that are scaled to zero, each with its own Deployment.
"""
import base64, http.client, json, os, re, ssl, subprocess, sys, tempfile, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

CLUSTER, COUNT, ASLEEP = sys.argv[1], int(sys.argv[2]), int((sys.argv + [0])[3])
STATE, CONNECTIONS = f"/var/lib/skep/{CLUSTER}/", 32
os.environ["KUBECONFIG"] = STATE + "admin.kubeconfig"


def run(command, stdin=None):
    return subprocess.run(command, shell=True, check=True, input=stdin, stdout=subprocess.PIPE, text=True).stdout


def timed(title, action, *args):
    start = time.monotonic()
    result = action(*args)
    print(f"{title}: {time.monotonic() - start:.2f} s", flush=True)
    return result


def connector():
    config = json.loads(run("kubectl config view --raw --minify --flatten -o json"))
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
        context.load_cert_chain(file.name)
    return lambda: http.client.HTTPSConnection(cluster["server"].split("/")[2], context=context, timeout=120)


def request(connection, path, body=None):
    connection.request("POST" if body else "GET", path, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
    response = connection.getresponse()
    text = response.read().decode()
    assert response.status < 300, f"{path}: {response.status} {text}"
    return text


def names(number):
    return f"many-{number // 1000}", f"service-{number}"


def create(first):
    connection = connect()
    for namespace, name in map(names, range(first, COUNT, CONNECTIONS)):
        request(connection, f"/api/v1/namespaces/{namespace}/services", {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}})
        request(connection, f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices", {
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": [{"addresses": [ip]} for ip in backends],
        })


def create_asleep(first):
    connection = connect()
    for number in range(first, ASLEEP, CONNECTIONS):
        namespace, name = names(number)[0], f"asleep-{number}"
        labels = {"app": name}
        container = {"name": "server", "image": "skep-echo:v1", "args": ["serve"], "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}}
        request(connection, f"/apis/apps/v1/namespaces/{namespace}/deployments", {"metadata": {"name": name}, "spec": {
            "replicas": 0, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        }})
        request(connection, f"/api/v1/namespaces/{namespace}/services", {
            "metadata": {"name": name, "annotations": {"service.skep.io/idle-seconds": "5", "service.skep.io/scale-target": f"deployment/{name}"}},
            "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]},
        })


def start_pod(name, image, args):
    run(f"kubectl -n many-0 run {name} --image={image} -- {args}")
    return run(f"kubectl -n many-0 wait pod/{name} --for=condition=Ready --timeout=2m -o jsonpath={{.status.podIP}}")


def memory():
    """KiB of the maps, and the anonymous memory of each daemon."""
    sizes = {"maps": sum(int(row["memory_bytes"]) for row in json.loads(run("skep net map list -o json"))) // 1024}
    pids = {part: run(f"pgrep -of '^[^ ]*skep {part} .*{STATE}'").strip() for part in ["server", "node"]}
    pids["DNS server"] = run(f"pgrep -P {pids['node']} -f ^skep-dns").strip()
    for part, pid in pids.items():
        sizes[part] = int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
    return sizes


def print_growth(before, count):
    for part, size in memory().items():
        print(f"{part}: {size // 1024} MiB, {(size - before[part]) / count:.2f} KiB more for each Service")


connect = connector()
request(connect(), "/apis/networking.k8s.io/v1/servicecidrs", {"metadata": {"name": "many"}, "spec": {"cidrs": ["10.96.0.0/14"]}})
for number in range(0, COUNT, 1000):
    request(connect(), "/api/v1/namespaces", {"metadata": {"name": names(number)[0]}})
run("kubectl -n many-0 wait serviceaccount/default --for=create")
backends = [timed("start a pod before", start_pod, name, "skep-echo:v1", "serve --http 8080") for name in "ab"]
before = memory()
timed("create", lambda: list(ThreadPoolExecutor(CONNECTIONS).map(create, range(CONNECTIONS))))
timed("start a pod", start_pod, "client", "busybox:1", "sleep 86400")
sample = ["{1}.{0}".format(*names(number)) for number in range(COUNT - 1, -1, -max(COUNT // 1000, 1))]
script = "".join(f"timeout 10 wget -qO /dev/null http://{name}\n" for name in sample)
timed(f"resolve and connect to {len(sample)}", run, "kubectl -n many-0 exec -i client -- sh -e", script)
print_growth(before, COUNT)

namespace, last = names(COUNT - 1)
for command in ["kubectl get services -A", "skep net service list -A"]:
    assert len(set(re.findall(r"service-\d+", timed(command, run, command)))) == COUNT
for command in [f"skep net service get {namespace}/{last}", f"skep net explain many-0/client {namespace}/{last}"]:
    assert last in timed(command, run, command)
timed("skep net verify", run, "skep net verify")
for path, name in [("/ui/services", "service-0"), (f"/ui/services?q={last}", last)]:
    assert f">{name}<" in timed(path, request, connect(), path)

if ASLEEP:
    before = memory()
    timed("create sleeping Services", lambda: list(ThreadPoolExecutor(CONNECTIONS).map(create_asleep, range(CONNECTIONS))))
    for number in range(ASLEEP - 1, -1, -max(ASLEEP // 10, 1)):
        namespace, name = names(number)[0], f"asleep-{number}"
        timed(f"wait until {name} sleeps", run, f"kubectl -n {namespace} wait service/{name} --for=condition=Asleep --timeout=10m")
        timed(f"wake {name}", run, f"kubectl -n many-0 exec client -- timeout 60 wget -qO /dev/null http://{name}.{namespace}")
    print_growth(before, ASLEEP)
