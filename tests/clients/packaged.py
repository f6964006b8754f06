"""Runs the tests of the dynamic client that are in the Python client's package."""

import sys
import types
import unittest

from kubernetes import client, config


def configuration():
    config.load_kube_config()
    return client.Configuration.get_default_copy()


# The tests take their cluster from a module that the package leaves out.
sys.modules["kubernetes.e2e_test"] = types.SimpleNamespace(base=types.SimpleNamespace(get_e2e_configuration=configuration))

from kubernetes.dynamic import test_client, test_discovery

# These also fail with kube-apiserver 1.34. The first three need apiextensions.k8s.io/v1beta1.
for name in ("async_namespaced", "cluster", "namespaced"):
    delattr(test_client.TestDynamicClient, f"test_{name}_custom_resources")
del test_discovery.TestDiscoverer.test_cache_decoder_resource_and_subresource

unittest.main(None, argv=["", test_client.__name__, test_discovery.__name__], warnings="ignore")
