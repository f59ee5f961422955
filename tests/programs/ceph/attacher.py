"""Stands in for external-attacher. As with ceph-csi, attaching and detaching change nothing in Ceph."""

import http.client
import json
import os
import ssl
import time
import urllib.request
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
URL = f"https://{os.environ['KUBERNETES_SERVICE_HOST']}/apis/storage.k8s.io/v1/volumeattachments"
TLS = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")


def send(method, path, body=None):
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
        "Content-Type": "application/merge-patch+json",
    }
    request = urllib.request.Request(URL + path, body and json.dumps(body).encode(), headers, method=method)
    return urllib.request.urlopen(request, context=TLS, timeout=90)


def reconcile(attachment):
    metadata, spec = attachment["metadata"], attachment["spec"]
    path = f"/{metadata['name']}"
    if "deletionTimestamp" in metadata:
        send("PATCH", path, {"metadata": {"uid": metadata["uid"], "finalizers": None}}).close()
        print("detached", spec)
    elif not attachment.get("status", {}).get("attached"):
        finalizer = "external-attacher/" + spec["attacher"].replace(".", "-")
        send("PATCH", path, {"metadata": {"finalizers": [finalizer]}}).close()
        send("PATCH", f"{path}/status", {"status": {"attached": True}}).close()
        print("attached", spec)


while True:
    try:
        # A watch without a resourceVersion begins with all objects.
        with send("GET", "?watch=true&timeoutSeconds=60") as events:
            for event in map(json.loads, events):
                if event["type"] in ("ADDED", "MODIFIED"):
                    reconcile(event["object"])
    except (OSError, ValueError, http.client.HTTPException) as error:
        print("failed to reconcile:", error)
        time.sleep(1)
