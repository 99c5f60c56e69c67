"""Installs one tool in an empty directory, without root. xtask/src/tools.rs lists the tools and calls this script.

    install.py venv|wheels|conda|hub|cassettes|debian|browser DIRECTORY [PACKAGE...]
    install.py bindings LIBRARY
"""

import asyncio
import importlib.util
import os
import pathlib
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import urllib.parse
import urllib.request


def run(*command, **options):
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL, **options)


def pip_install(python, *arguments):
    # Most installed modules are never imported, and compiling them all takes minutes.
    run(python, "-m", "pip", "--disable-pip-version-check", "install", "--no-compile", *arguments)


def venv(directory, *packages):
    if not importlib.util.find_spec("ensurepip"):
        sys.exit("this Python cannot create virtual environments; on Debian and Ubuntu, install python3-venv")
    run(sys.executable, "-m", "venv", directory)
    pip_install(directory / "bin/python", *packages)


def wheels(directory, *packages):
    pip_install(sys.executable, "--no-deps", "--target", directory, *packages)


def conda(directory, *packages):
    import rattler

    async def install():
        cache = directory.with_name("cache")
        gateway = rattler.Gateway(cache_dir=cache / "index")
        machine = rattler.VirtualPackage.detect()
        records = await rattler.solve(["conda-forge"], packages, gateway=gateway, virtual_packages=machine)
        await rattler.install(records, directory, cache_dir=cache / "packages", show_progress=False)

    asyncio.run(install())


def hub(directory, *repositories):
    from huggingface_hub import snapshot_download

    for name in repositories:
        snapshot = snapshot_download(name, cache_dir=directory, allow_patterns=["*.json", "*.txt", "model.safetensors"])
        (directory / name.split("/")[1]).symlink_to(snapshot)


def cassettes(directory, *packages):
    # Not with pip, which would run the build backend of each package to read its metadata.
    index = os.environ.get("PIP_INDEX_URL", "https://pypi.org/simple").rstrip("/")
    for package in packages:
        name, version = package.split("==")
        with urllib.request.urlopen(f"{index}/{name}/", timeout=180) as page:
            link = re.search(rf'href="([^"]*-{re.escape(version)}\.tar\.gz)', page.read().decode())[1]
        with urllib.request.urlopen(urllib.parse.urljoin(page.url, link), timeout=180) as download:
            with tarfile.open(fileobj=download, mode="r|gz") as archive:
                for member in archive:
                    if member.isfile() and "/cassettes/" in member.name:
                        file = directory / "-".join([name, *member.name.split("/cassettes/")[1].split("/")])
                        file.write_bytes(archive.extractfile(member).read())


def browser(directory):
    """Provides `chromium`: the machine's own, Debian's or Playwright's. conda-forge has none."""
    variables = {}
    names = "chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"
    if program := next(filter(None, map(shutil.which, names)), None):
        pass
    elif shutil.which("apt-get") and platform.freedesktop_os_release()["ID"] == "debian":
        unpack_debian_packages(directory, "chromium-headless-shell", "fonts-dejavu-core")
        program = directory / "usr/lib/chromium/chromium-headless-shell"
        fonts = directory / "fonts.conf"
        fonts.write_text(f"<fontconfig><dir>/usr/share/fonts</dir><dir>{directory}/usr/share/fonts</dir></fontconfig>")
        variables = {"LD_LIBRARY_PATH": library_path(directory), "FONTCONFIG_FILE": fonts}
    else:
        run("env", f"PLAYWRIGHT_BROWSERS_PATH={directory}", sys.executable, "-m", "playwright", "install", "--only-shell", "chromium")
        program = next(it for it in directory.rglob("*headless[-_]shell") if it.is_file())
    write_launcher(directory / "chromium", program, variables)


def debian(directory, name):
    """Provides the program `name`: the machine's own, or that of Debian's package."""
    if not (program := shutil.which(name)):
        if not shutil.which("apt-get"):
            sys.exit(f"install {name} with this system's package manager")
        unpack_debian_packages(directory, name)
        program = next(directory.glob(f"usr/*bin/{name}"))
    write_launcher(directory / name, program, {"LD_LIBRARY_PATH": library_path(directory)})


def library_path(directory):
    return ":".join(sorted({str(it.parent) for it in directory.rglob("lib*.so*")}))


def write_launcher(launcher, program, variables):
    command = shlex.join(["env", *(f"{name}={value}" for name, value in variables.items()), str(program)])
    launcher.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    launcher.chmod(0o755)
    run(launcher, "--version")


def unpack_debian_packages(directory, *packages):
    """Unpacks the packages, and those of their dependencies that the machine lacks."""
    with tempfile.TemporaryDirectory() as state:
        settings = f"Dir::State::Lists={state}", f"Dir::Cache={state}", f"Dir::Cache::Archives={state}", "Debug::NoLocking=1"
        apt = ["apt-get", "--yes", *(f"-o{it}" for it in settings)]
        pathlib.Path(state, "partial").mkdir()
        run(*apt, "update")
        run(*apt, "install", "--download-only", "--no-install-recommends", *packages)
        for archive in pathlib.Path(state).glob("*.deb"):
            run("dpkg-deb", "--extract", archive, directory)


def bindings(library):
    """Installs this checkout's Python packages, with `library` as the extension module, in the running environment."""
    package = pathlib.Path(sysconfig.get_path("platlib"), "bizra")
    shutil.rmtree(package, ignore_errors=True)
    shutil.copytree("bindings/python/python/bizra", package)
    (package / "_native.abi3.so").symlink_to(library)
    pip_install(sys.executable, "--quiet", "--no-index", "--no-deps", "--no-build-isolation", "./bindings/sovereign")


if __name__ == "__main__":
    _, kind, directory, *packages = sys.argv
    globals()[kind](pathlib.Path(directory), *packages)
