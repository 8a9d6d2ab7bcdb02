"""OpenSSL follows the cross certificates, so an identity needs nothing when the cluster's CA is rotated."""

import shutil
import subprocess

from harness import REPOSITORY, Fleet, eventually

import hodei


def test_an_identity_works_after_rotations_and_with_an_intermediate_ca(tmp_path):
    with Fleet(tmp_path, nodes=1, agents=0, slots=1) as fleet:
        fleet.start()
        node, first = fleet.nodes[0], shutil.copytree(fleet.identity, tmp_path / "first")

        def use(number):
            before = (fleet.identity / "cert.pem").read_text()
            fleet.cli("ca", "use", number)
            # The node renews `admin/` after its own certificate.
            eventually(lambda: fleet.cli("ca", "export").split("-----")[2] == (fleet.identity / "ca.pem").read_text().split("-----")[2])
            eventually(lambda: (fleet.identity / "cert.pem").read_text() != before)

        for _ in range(2):
            use(fleet.cli("ca", "add"))
        for address in (node.address, f"https://{node.http_address}"):
            hodei.connect(address, identity=first).close()

        (tmp_path / "ca.csr").write_text(fleet.cli("ca", "add", "--request", output="text"))
        script = [REPOSITORY / "scripts/generate-certificates.sh", "ca.csr", "company"]
        (tmp_path / "chain.pem").write_bytes(subprocess.run(script, check=True, capture_output=True).stdout)
        use(fleet.cli("ca", "add", "--signed", "chain.pem"))
        hodei.connect(node.address, identity=first).close()
        # The intermediate is trusted without the company's root.
        for address in (node.address, f"https://{node.http_address}"):
            hodei.connect(address, identity=fleet.identity).close()
