"""Builds a wheel with 100 modules for pip to install."""

import os
import sys
import zipfile

directory = sys.argv[1]
os.makedirs(directory)
files = {f"sample/part{i}.py": f"NUMBER = {i}\n" for i in range(100)}
files["sample/__init__.py"] = ""
info = "sample-1.0.dist-info"
files[f"{info}/METADATA"] = "Metadata-Version: 2.1\nName: sample\nVersion: 1.0\n"
files[f"{info}/WHEEL"] = "Wheel-Version: 1.0\nGenerator: us\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in [*files, f"{info}/RECORD"])
with zipfile.ZipFile(f"{directory}/sample-1.0-py3-none-any.whl", "w") as wheel:
    for name, text in files.items():
        wheel.writestr(name, text)
