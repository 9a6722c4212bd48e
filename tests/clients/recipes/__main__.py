"""Tests the pages in docs/recipes, with the manifests, values and commands that they show.

usage: python3 -m recipes SERVER NAME...
"""

import os
import sys

from cluster import run_tests

from . import apisix, kamaji, kubeadm, milvus
from .network import Network

IS_ISOLATED = "RECIPES_ARE_ISOLATED"

if IS_ISOLATED not in os.environ:
    # In namespaces of their own, the tests use the ports and host names of the manual, and reach no other host.
    os.environ[IS_ISOLATED] = "1"
    os.execvp("unshare", ["unshare", "--map-root-user", "--net", "--mount", *sys.orig_argv])

TESTS = {
    "apisix": apisix.test,
    "kamaji": kamaji.test,
    "kubeadm": kubeadm.test,
    "milvus": milvus.test_plaintext,
    "milvus-tls": milvus.test_tls,
}
sys.exit(run_tests("recipes", TESTS, Network))
