"""Makes certificates with OpenSSL, as a user or another issuer would, and keeps them in Secrets."""

import base64
import pathlib
import tempfile

from kube import apply, get, run


def issue(name, ca=None, usage=None, names=(), days=30):
    """Returns the keys of a TLS Secret. Without `usage` the certificate is a CA. With 0 days it expires at once."""
    extensions = f"extendedKeyUsage={usage}" if usage else "basicConstraints=critical,CA:TRUE"
    if names:
        extensions += f"\nsubjectAltName={','.join(names)}"
    with tempfile.TemporaryDirectory() as directory:

        def file(name, text):
            path = pathlib.Path(directory, name)
            path.write_text(text)
            return str(path)

        key = run("openssl", "genrsa", "2048")
        request = run("openssl", "req", "-new", "-key", file("key", key), "-subj", f"/CN={name}")
        signer = ["-signkey", file("key", key)]
        if ca:
            signer = ["-CA", file("ca", ca["tls.crt"]), "-CAkey", file("ca-key", ca["tls.key"]), "-CAcreateserial"]
        options = ["-days", str(days), "-extfile", file("extensions", extensions), *signer]
        certificate = run("openssl", "x509", "-req", *options, text=request)
    ca = ca or {"tls.crt": "", "ca.crt": certificate}
    return {"tls.crt": certificate + ca["tls.crt"].replace(ca["ca.crt"], ""), "tls.key": key, "ca.crt": ca["ca.crt"]}


def read(name):
    return {key: base64.b64decode(value).decode() for key, value in get("secret", name)["data"].items()}


def write(name, data):
    """Creates a Secret, or changes these keys."""
    apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data})
