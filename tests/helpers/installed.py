"""Lay out a package as pip leaves it of a wheel."""

import hashlib
import shutil


def install(directory, name, source):
    """Install a package of one file into ``directory/site-packages``, always under the same version."""
    package, info = directory / "site-packages" / name, directory / "site-packages" / f"{name}-0.1.dist-info"
    for folder in (package, info):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
    (package / "__init__.py").write_text(source)
    (info / "RECORD").write_text(f"{name}/__init__.py,sha256={hashlib.sha256(source.encode()).hexdigest()},1\n")
