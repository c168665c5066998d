"""The Clerks, installed outside the checkout: the recipes, and the programs of the README and their pages."""

import shutil
import sysconfig
import textwrap
import venv
from pathlib import Path

import pytest

from fleet import LocalCluster, NativeNode, Store
from pages import CHECKS, ROOT, Reader, blocks, commands
from processes import run

GO_PAGE, PYTHON_PAGE, RECIPES = "proto/go.md", "proto/python.md", "proto/recipes.md"
LOCK_PAGE = "proto/lock.md"
PREFIXES = ["config/", "feeds/", "jobs/", "rates/", "requests/", "sessions/"]
PYTHON_SOURCE = "src/clients/python"
PIP = 'pip() { python -m pip --disable-pip-version-check "$@"; }'
GO_PROGRAM = """package main
import ("context"; "fmt"; "time"; "distribkv.example/distribkv")
func main() {
    ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
    defer cancel()
    %s
    session, _ := clerk.GetTTL(ctx, "session/7")
    fmt.Println(visit, err, session.TTL > 0)
    %s
    fmt.Println(result.Succeeded, err)
}
"""
# The loop's Printf changes the key once, and then ends the wait.
GO_WAITER = """package main
import ("context"; "errors"; std "fmt"; "time"; "distribkv.example/distribkv")
type printer struct{ after func(exists bool) }
func (p printer) Printf(format string, args ...any) { std.Printf(format, args...); p.after(args[0].(bool)) }
func main() {
    ctx, cancel := context.WithCancel(context.Background())
    clerk, _ := distribkv.New(distribkv.Config{Endpoints: []string{"localhost:10001"}, Timeout: time.Minute})
    fmt := printer{func(exists bool) {
        if exists { cancel() } else { clerk.Put(ctx, "config/limit", []byte("7")) }
    }}
    std.Println(errors.Is(func() error {
        %s
        return nil
    }(), context.Canceled))
}
"""
# Both print the answer of a request, which is the argument of their first run, and the tokens of five locks.
PYTHON_USER = """import sys, distribkv, recipes
with distribkv.Clerk("localhost:10001", timeout=60) as clerk:
    print(recipes.once(clerk, "pay", 3600, sys.argv[1].encode).decode())
    for _ in range(5):
        lock = distribkv.Lock.acquire(clerk, "{7}/lock", ttl=3600, wait=0)
        print(lock.token)
        lock.release()
"""
GO_USER = """package main
import ("context"; "fmt"; "os"; "time"; "distribkv.example/distribkv")
func must[T any](value T, err error) T { if err != nil { panic(err) }; return value }
func main() {
    ctx := context.Background()
    c := must(distribkv.New(distribkv.Config{Endpoints: []string{"localhost:10001"}, Timeout: time.Minute}))
    fmt.Println(string(must(Once(ctx, c, "pay", time.Hour, func() []byte { return []byte(os.Args[1]) }))))
    for range 5 {
        lock := must(c.TryLock(ctx, "{7}/lock", time.Hour))
        fmt.Println(must(lock.Token(), lock.Release(ctx)))
    }
}
"""
PYTHON_JOB = """
import asyncio
async def main():
    async with AsyncClerk("localhost:10001", timeout=60) as clerk:
        await run_job(clerk)
asyncio.run(main())
"""
GO_JOB = """package main
import ("context"; "fmt"; "time"; "distribkv.example/distribkv")
func main() {
    c, _ := distribkv.New(distribkv.Config{Endpoints: []string{"localhost:10001"}, Timeout: time.Minute})
    err := runJob(context.Background(), c)
    state, _ := c.Get(context.Background(), "jobs/{7}/state")
    fmt.Println(err, string(state.Value), state.Version)
}
"""


@pytest.fixture(scope="module")
def cluster(kvserver, directory, tmp_path_factory):
    with LocalCluster("recipes", kvserver.program, directory) as cluster:
        cluster.start()
        Reader(tmp_path_factory.mktemp("operator"), cluster).add_user(PREFIXES)
        yield cluster


@pytest.fixture
def plain(request, kvserver, directory):
    """Three times the address of an empty node without TLS."""
    with NativeNode(request.node.name, kvserver, directory) as node:
        node.start()
        yield [node.address] * 3


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    """A git repository with the Python Clerk, including its uncommitted changes."""
    path = tmp_path_factory.mktemp("repository")
    shutil.copytree(ROOT / PYTHON_SOURCE, path / PYTHON_SOURCE, ignore=shutil.ignore_patterns(".*", "*.pyc"))
    git = ["env", "GIT_CONFIG_GLOBAL=/dev/null", "git", "-C", path]
    run(*git, "init")
    run(*git, "add", ".")
    run(*git, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", "Add the Clerk")
    return path


def python_reader(directory, cluster):
    """Its virtual environment borrows the tests' packages, such as pip, grpcio and aetcd."""
    reader = Reader(directory, cluster)
    venv.create(directory / "venv", symlinks=True)
    [packages] = directory.glob("venv/lib/*/site-packages")
    (packages / "tests.pth").write_text(sysconfig.get_path("purelib"))
    reader.variables["PATH"] = f"{directory}/venv/bin:{reader.variables['PATH']}"
    return reader


@pytest.fixture(scope="module")
def wheel(cluster, repository, tmp_path_factory):
    reader = python_reader(tmp_path_factory.mktemp("wheel"), cluster)
    [build] = [line for line in commands(PYTHON_PAGE, "pip wheel") if "pip wheel" in line]
    reader.run(PIP, f"cd '{repository}'", build, "pip install --no-index distribkv-*.whl")
    return reader


@pytest.fixture(scope="module")
def git_url(cluster, repository, tmp_path_factory):
    reader = python_reader(tmp_path_factory.mktemp("git"), cluster)
    [install] = [line for line in commands(PYTHON_PAGE, "git+URL") if "git+URL" in line]
    reader.run(PIP, install.replace("URL", repository.as_uri()))
    return reader


@pytest.fixture(scope="module")
def go(cluster, tmp_path_factory):
    reader = Reader(tmp_path_factory.mktemp("go"), cluster)
    reader.save("main.go", blocks(GO_PAGE, "go")[0])
    reader.run(*(line for line in commands(GO_PAGE, "-replace") if line.startswith("go mod")))
    return reader


@pytest.mark.parametrize("installation", ["wheel", "git_url"])
def test_recipes_in_python(request, installation):
    reader = request.getfixturevalue(installation)
    reader.save("recipes.py", "".join(blocks(RECIPES, "python")))
    reader.save("check.py", (CHECKS / "check_recipes.py").read_text())
    assert "12 passed" in reader.run("python -m pytest -q --tb=short check.py")


def test_recipes_in_go(go):
    go.save("recipes/recipes.go", "\n".join(blocks(RECIPES, "go")))
    go.save("recipes/recipes_test.go", (CHECKS / "recipes_test.go").read_text())
    assert go.run("gofmt -d recipes") == ""
    assert go.run("go test -v -count=1 -vet=off ./recipes").count("--- PASS") == 9


def test_answers_and_tokens_survive_imports_and_restores(
    wheel: Reader, go: Reader, kvserver: Store, directory: Path, tmp_path: Path
) -> None:
    tokens: list[int] = []

    def use(work: str) -> None:
        for output in [wheel.run(f"python user.py {work}"), go.run(f"user/user {work}")]:
            answer, *numbers = output.split()
            tokens.extend(map(int, numbers))
            assert (answer, tokens) == ("first", sorted(set(tokens))), work

    with NativeNode("moved", kvserver, directory) as node:
        wheel.save("recipes.py", "".join(blocks(RECIPES, "python")))
        wheel.save("user.py", PYTHON_USER, [node.address])
        go.save("user/page.go", "\n".join(blocks(RECIPES, "go")).replace("package recipes", "package main"))
        go.save("user/main.go", GO_USER, [node.address])
        go.run("go build -o user/user ./user")
        node.start()
        use("first")
        # In the second round, the tokens are above the revisions even after the restore.
        for number in range(2):
            export, backup = tmp_path / f"{number}.jsonl", tmp_path / f"{number}.backup"
            node.kvctl("export", str(export))
            node.stop()
            shutil.rmtree(node.data)
            node.start()
            node.kvctl("import", str(export))
            node.kvctl("backup", str(backup))
            use("imported")
            node.stop()
            shutil.rmtree(node.data)
            run(kvserver.program, "restore", "--from", backup, *node.identity_flags(), *kvserver.small_flags)
            node.start()
            use("restored")
    assert len(tokens) == 50


def test_programs_in_python(wheel, plain):
    [readme] = blocks("README.md", "python")
    programs = [*blocks(PYTHON_PAGE, "python"), readme]
    # The page's first program has counted a visit too.
    for source, output in zip(programs, [*blocks(PYTHON_PAGE, "text"), "visit 2\n"], strict=True):
        wheel.save("main.py", source, None if "data/tls" in source else plain)
        assert wheel.run("python main.py") == output


def test_programs_in_go(go, plain):
    [readme] = blocks("README.md", "go")
    first, txn, states, secure = blocks(GO_PAGE, "go")
    for source, output in [
        (first, "hello\n"),
        (GO_PROGRAM % (readme, txn), "1 <nil> true\ntrue <nil>\n"),
        (GO_WAITER % states, "exists: false, value: \nexists: true, value: 7\ntrue\n"),
        (secure, "orders/count is 1\ninvoices/count is denied\n"),
    ]:
        go.save("main.go", source, None if "data/tls" in source else plain)
        assert go.run("go run .") == output


def test_programs_of_the_lock(wheel: Reader, go: Reader, plain: list[str]) -> None:
    wheel.save("job.py", "".join(blocks(LOCK_PAGE, "python")) + PYTHON_JOB, plain)
    wheel.run("python job.py")
    go.save("job/main.go", GO_JOB + "".join(blocks(LOCK_PAGE, "go")), plain)
    assert go.run("go run ./job") == "<nil> done 3\n"
    [rust] = blocks(LOCK_PAGE, "rust")
    assert textwrap.indent(rust, "    ") in (ROOT / "tests/nodes/lock.rs").read_text()


def test_program_in_rust_is_part_of_a_doctest():
    """So `cargo test` compiles it."""
    [readme] = blocks("README.md", "rust")
    doctest = (ROOT / "src/crates/client/src/lib.rs").read_text().split("```no_run\n")[1].split("```")[0]
    assert {f"//! {line}" for line in readme.splitlines()} <= set(doctest.splitlines())
