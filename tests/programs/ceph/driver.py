"""CSI node plugins for RBD and CephFS with their registrars. They take the steps of ceph-csi's kernel mounters.

Both run in one process, because each start of Python takes seconds under emulation.
"""

import json
import os
import signal
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import rados
import rbd
from google.protobuf import descriptor_pb2, message_factory

PROTOCOLS = descriptor_pb2.FileDescriptorSet.FromString(Path("/csi/protocols.pb").read_bytes()).file
MESSAGES = message_factory.GetMessages(PROTOCOLS)
# A dead client's watch expires after 30 s.
WATCHER_TIMEOUT = 60


def run(*command, accept=(0,)):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    print(*command[:3], "exited with", done.returncode)
    if done.returncode not in accept:
        raise RuntimeError(f"failed to run {command[0]}: {done.stdout}{done.stderr}")
    return done.stdout.strip()


def is_mounted(path):
    return any(line.split()[4] == str(path) for line in Path("/proc/self/mountinfo").read_text().splitlines())


def unmount(path):
    if is_mounted(path):
        run("umount", path)


def remove_mount_point(path):
    unmount(path)
    if path.exists():
        path.rmdir()


@contextmanager
def key_file(request):
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(request.secrets["userKey"])
        file.flush()
        yield file.name


class Plugin:
    """The calls that both drivers have in common. Each returns the fields of its response, if that has any."""

    def __init__(self, name):
        self.name = name
        self.endpoint = Path(f"/var/lib/kubelet/plugins/{name}/csi.sock")
        self.lock = threading.Lock()

    def GetInfo(self, _request):
        return {"type": "CSIPlugin", "name": self.name, "endpoint": str(self.endpoint), "supported_versions": ["1.0.0"]}

    def NotifyRegistrationStatus(self, request):
        if not request.plugin_registered:
            print("failed to register:", request.error)
            os._exit(1)

    def NodeGetInfo(self, _request):
        return {"node_id": os.environ["NODE"]}

    def NodeGetCapabilities(self, _request):
        return {"capabilities": [{"rpc": {"type": "STAGE_UNSTAGE_VOLUME"}}]}

    def NodePublishVolume(self, request):
        source, target = self.mount_point(request), Path(request.target_path)
        if not is_mounted(source):
            raise RuntimeError(f"failed to publish {request.volume_id}: it is not staged")
        if not is_mounted(target):
            target.mkdir(exist_ok=True)
            run("mount", "-o", "bind,_netdev" + (",ro" if request.readonly else ""), source, target)

    def NodeUnpublishVolume(self, request):
        remove_mount_point(Path(request.target_path))


class Rbd(Plugin):
    """Mounts an image in a subdirectory of the staging path, beside a file that names the image."""

    def mount_point(self, request):
        return Path(request.staging_target_path, request.volume_id)

    def NodeStageVolume(self, request):
        target, image = self.mount_point(request), {"pool": request.volume_context["pool"], "name": request.volume_id}
        if is_mounted(target):
            return
        target.with_name("image-meta.json").write_text(json.dumps(image))
        device = self.device_of(image) or self.map(request, image)
        if run("blkid", "-p", "-s", "TYPE", "-o", "value", device, accept=(0, 2)):
            run("e2fsck", "-p", device, accept=(0, 1))
        else:
            run("mkfs.ext4", "-m0", "-Enodiscard,lazy_itable_init=1,lazy_journal_init=1", device)
        target.mkdir(exist_ok=True)
        run("mount", "-t", "ext4", "-o", "_netdev", device, target)

    def NodeUnstageVolume(self, request):
        target = self.mount_point(request)
        remove_mount_point(target)
        record = target.with_name("image-meta.json")
        if record.exists():
            if device := self.device_of(json.loads(record.read_text())):
                run("rbd", "unmap", device, "--options", "noudev")
            record.unlink()

    def device_of(self, image):
        for device in Path("/sys/bus/rbd/devices").glob("*"):
            if all((device / field).read_text().strip() == value for field, value in image.items()):
                return f"/dev/rbd{device.name}"
        return None

    def map(self, request, image):
        monitors, user = request.volume_context["monitors"], request.secrets["userID"]
        with rados.Rados(rados_id=user, conf={"mon_host": monitors, "key": request.secrets["userKey"]}) as cluster:
            with cluster.open_ioctx(image["pool"]) as pool, rbd.Image(pool, image["name"], read_only=True) as opened:
                deadline = time.monotonic() + WATCHER_TIMEOUT
                while watchers := list(opened.watchers_list()):
                    print("waiting for", watchers)
                    if time.monotonic() > deadline:
                        raise RuntimeError(f"rbd image {image['name']} is still being used")
                    time.sleep(1)
        with key_file(request) as key:
            name = f"{image['pool']}/{image['name']}"
            return run("rbd", "map", name, "--id", user, "-m", monitors, "--keyfile", key, "--options", "noudev")


class CephFs(Plugin):
    """Mounts the root of the file system on the staging path."""

    def mount_point(self, request):
        return Path(request.staging_target_path)

    def NodeStageVolume(self, request):
        target = self.mount_point(request)
        if not is_mounted(target):
            with key_file(request) as key:
                options = f"name={request.secrets['userID']},secretfile={key},_netdev"
                run("mount", "-t", "ceph", request.volume_context["monitors"] + ":/", target, "-o", options)

    def NodeUnstageVolume(self, request):
        unmount(self.mount_point(request))


def handler(plugin, method):
    request_type, response_type = (MESSAGES[name.lstrip(".")] for name in (method.input_type, method.output_type))

    def call(request, context):
        with plugin.lock:
            print(plugin.name, method.name)
            try:
                return response_type(**(getattr(plugin, method.name)(request) or {}))
            except (OSError, RuntimeError, rados.Error, rbd.Error) as error:
                print(plugin.name, method.name, "failed:", error)
                context.abort(grpc.StatusCode.INTERNAL, str(error))

    return grpc.unary_unary_rpc_method_handler(call, request_type.FromString, response_type.SerializeToString)


def serve(plugin):
    server = grpc.server(ThreadPoolExecutor(4))
    for file in PROTOCOLS:
        for service in file.service:
            methods = {it.name: handler(plugin, it) for it in service.method if hasattr(plugin, it.name)}
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(f"{file.package}.{service.name}", methods)])
    plugin.endpoint.parent.mkdir(exist_ok=True)
    for socket in (plugin.endpoint, f"/registration/{plugin.name}-reg.sock"):
        server.add_insecure_port(f"unix:{socket}")
    server.start()
    return server


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
run("modprobe", "-a", "rbd", "ceph")
servers = [serve(Rbd("rbd.csi.example.com")), serve(CephFs("cephfs.csi.example.com"))]
servers[0].wait_for_termination()
