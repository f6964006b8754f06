"""The Python client's generated methods. They raise if a response has another type than upstream's, or lacks a required field."""

import os
import re
import sys
import unittest
from pathlib import Path

import yaml
from kubernetes import client, config, watch
from kubernetes.client.rest import ApiException
from kubernetes.stream import portforward, stream

NAMESPACE = os.environ["NAMESPACE"]
OBJECTS = Path(__file__).with_name("objects.yaml").read_text().replace("NAME", NAMESPACE)
config.load_kube_config()
CORE = client.CoreV1Api()


def methods(body):
    """A function that calls a verb for the object's kind. None if this release lacks the kind."""
    group, _, version = body["apiVersion"].rpartition("/")
    words = (group.removesuffix(".k8s.io") or "core").split(".") + [version, "api"]
    api = getattr(client, "".join(word.capitalize() for word in words), object)()
    kind = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", body["kind"]).lower()
    for name, scope in (("namespaced_" + kind, {"namespace": NAMESPACE}), (kind, {})):
        if hasattr(api, "create_" + name):
            return lambda verb, **arguments: getattr(api, f"{verb}_{name}")(**scope, **arguments)


class Typed(unittest.TestCase):
    def test_every_kind_is_written_and_deleted(self):
        for body in yaml.safe_load_all(OBJECTS):
            if call := methods(body):
                with self.subTest(body["kind"]):
                    name = call("create", body=body).metadata.name
                    self.replace(call, name)
                    patched = call("patch", name=name, body={"metadata": {"labels": {"by": "patch"}}})
                    self.assertEqual(patched.metadata.labels["by"], "patch")
                    self.assertEqual(len(call("list", watch=False, label_selector="by=patch", field_selector=f"metadata.name={name}").items), 1)
                    call("delete", name=name, orphan_dependents=False)

    def replace(self, call, name):
        """Writes back what was read. A controller may write in between."""
        while True:
            try:
                return call("replace", name=name, body=call("read", name=name))
            except ApiException as error:
                if error.status != 409:
                    raise

    def test_all_that_the_cluster_has_is_listed(self):
        served = {version.group_version for group in client.ApisApi().get_api_versions().groups for version in group.versions}
        for name in dir(client):
            if not re.fullmatch(r"\w+V\d+Api", name):
                continue
            api = getattr(client, name)()
            try:
                resources = api.get_api_resources()
            except ApiException as error:
                self.assertEqual(error.status, 404)
                continue
            self.assertIn(resources.group_version, served | {"v1"})
            # The client requires eventTime, which events from core/v1 lack. It also raises with kube-apiserver.
            if name == "EventsV1Api":
                continue
            for method in dir(api):
                if re.fullmatch(r"list_(?!namespaced_)\w+", method) and not re.search("http_info|preload|serialize", method):
                    with self.subTest(f"{name}.{method}"):
                        getattr(api, method)(watch=False, allow_watch_bookmarks=False)
        self.assertEqual(client.VersionApi().get_code().major, "1")

    def test_logs_take_booleans(self):
        log = lambda **options: CORE.read_namespaced_pod_log("talker", NAMESPACE, tail_lines=1, _request_timeout=60, **options)
        self.assertEqual(log(follow=False, previous=False, timestamps=False), "tick\n")
        self.assertRegex(log(timestamps=True), r"^20\S+ tick\n$")
        self.assertEqual(next(watch.Watch().stream(CORE.read_namespaced_pod_log, "talker", NAMESPACE)), "tick")

    def test_exec_takes_booleans(self):
        command = ["sh", "-c", "test -t 1 || echo pipe; echo error >&2; exit 3"]
        run = stream(CORE.connect_get_namespaced_pod_exec, "talker", NAMESPACE, command=command,
                     stdin=False, stdout=True, stderr=True, tty=False, _preload_content=False)
        run.run_forever(timeout=60)
        self.assertEqual((run.read_stdout(), run.read_stderr(), run.returncode), ("pipe\n", "error\n", 3))

    def test_ports_are_forwarded_and_proxied(self):
        socket = portforward(CORE.connect_get_namespaced_pod_portforward, "talker", NAMESPACE, ports="8080").socket(8080)
        socket.settimeout(60)
        socket.sendall(b"GET /hostname HTTP/1.0\r\n\r\n")
        self.assertIn(b"200 OK", socket.recv(4096))
        socket.close()
        self.assertEqual(CORE.connect_get_namespaced_pod_proxy_with_path("talker:8080", NAMESPACE, "hostname").strip(), "talker")


unittest.main(argv=sys.argv[:1], warnings="ignore")
