"""OpenSSL follows the cross certificates, so an identity needs nothing when the cluster's CA is rotated."""

import re
import shutil
import subprocess

from harness import REPOSITORY, Fleet, eventually

import hodei


def certificates(text):
    return re.findall("-----BEGIN CERTIFICATE-----(.*?)-----END", text, re.DOTALL)


def test_an_identity_works_after_rotations_and_with_an_intermediate_ca(tmp_path):
    with Fleet(tmp_path, nodes=1, agents=0, slots=1) as fleet:
        fleet.start()
        node, first = fleet.nodes[0], shutil.copytree(fleet.identity, tmp_path / "first")

        def read(name):
            return certificates((fleet.identity.parent / name).read_text())

        def use(number):
            fleet.cli("ca", "use", number)
            in_use = certificates(fleet.cli("ca", "export"))[0]
            # The node renews its own certificate, then `ca.pem` and `cert.pem` in `admin/`.
            eventually(lambda: read("admin/ca.pem")[0] == in_use and read("admin/cert.pem")[1:] == read("pki/node.pem")[1:])

        for _ in range(2):
            use(fleet.cli("ca", "add"))
        for address in (node.address, f"https://{node.http_address}"):
            hodei.connect(address, identity=first).close()

        (tmp_path / "ca.csr").write_text(fleet.cli("ca", "add", "--request", output="table"))
        script = [REPOSITORY / "scripts/generate-certificates.sh", "ca.csr", "company"]
        (tmp_path / "chain.pem").write_bytes(subprocess.run(script, check=True, capture_output=True).stdout)
        use(fleet.cli("ca", "add", "--signed", "chain.pem"))
        hodei.connect(node.address, identity=first).close()
        # The intermediate is trusted without the company's root.
        for address in (node.address, f"https://{node.http_address}"):
            hodei.connect(address, identity=fleet.identity).close()
