//! Rules for the source code that would otherwise need attention in every review: the size and nesting of
//! functions, the layers, the purity of modules, and the contents of the repository. Each rule is one test,
//! which prints every violation.
//!
//! The source is read as text, without a parser. [`Source`] separates code from comments and literals, and
//! functions and blocks are recognized by rustfmt's indentation, which `.ci/run` checks. Each rule is also
//! tested on a snippet that violates it, so that no rule passes because it recognizes nothing.
//!
//! Test code is everything in `tests/` and `benches/`, in modules under `#[cfg(test)]` (in their own file or
//! not), and in functions under `#[test]` or `#[cfg(test)]`. The rules on form apply to it as well, except
//! for nesting. The rules on dependencies do not.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use source::{Found, Source, has_word, indent_of, text_of, words};

mod build;
mod cycles;
mod layers;
mod paths;
mod planted;
mod purity;
mod source;

/// The maximum number of lines in a file.
const FILE_LINES_MAX: usize = 800;
/// The maximum number of lines in a function, from `fn` to its closing brace.
const FUNCTION_LINES_MAX: usize = 70;
/// The maximum number of characters in a line.
const LINE_CHARS_MAX: usize = 110;
/// The maximum number of nested control-flow blocks; see [`control_depths`].
const NESTING_MAX: usize = 3;

/// The allowed names at the top level of the repository, except dotfiles.
const TOP_LEVEL: &str =
    "Cargo.toml Cargo.lock src proto benches loadgen tests tuning README.md AGENTS.md LICENSE";
/// Further names that may exist there, because git ignores them.
const TOP_LEVEL_IGNORED: [&str; 2] = ["target", "data"];
/// The directories with Rust sources.
const SOURCE_DIRS: [&str; 4] = ["src", "loadgen", "tests", "benches"];

// ---- the rules ----

#[test]
fn files_are_short() {
    check("a file has at most 800 lines: split it into files with one job each", |source, found| {
        if source.lines.len() > FILE_LINES_MAX {
            found.push((source.lines.len(), "the last line of the file".into()));
        }
    });
}

#[test]
fn functions_are_short() {
    check("a function has at most 70 lines: split it into functions with one job each", long_functions);
}

#[test]
fn lines_are_short() {
    check("a line has at most 110 characters", |source, found| {
        for (number, line) in source.numbered(&source.lines) {
            let chars = line.chars().count();
            if chars > LINE_CHARS_MAX {
                found.push((number, format!("{chars} characters")));
            }
        }
    });
}

#[test]
fn nesting_is_shallow() {
    check(
        "control flow nests at most 3 deep: move the inner block into a function, or return early",
        deep_lines,
    );
}

#[test]
fn unwrap_is_used_only_in_tests() {
    check(
        "no unwrap outside tests: return a Result, or use an expect that explains why it cannot fail",
        |source, found| {
            source.find(".unwrap()", found);
        },
    );
}

#[test]
fn unsafe_code_is_only_in_env_os() {
    check("unsafe code is allowed only in src/crates/env/src/os/", |source, found| {
        if !source.path.starts_with("src/crates/env/src/os/") {
            found.extend(
                source
                    .numbered(&source.code)
                    .filter(|(_, line)| has_word(line, "unsafe"))
                    .map(|(number, line)| text_of(number, line)),
            );
        }
    });
}

#[test]
fn log_lines_of_the_internal_crates_name_their_target() {
    check(
        "log with `target: LOG_TARGET`, a path below `distribkv::`, so that filters keep working",
        default_targets,
    );
}

#[test]
fn every_file_has_module_documentation() {
    check("a file starts with `//!`: its purpose, its invariants and its limits", |source, found| {
        if !source.lines.first().is_some_and(|line| line.starts_with("//!")) {
            found.push((1, "no module documentation".into()));
        }
    });
}

#[test]
fn no_open_tasks_are_marked_in_files() {
    check_texts("open tasks belong into issues", |source, found| {
        for mark in [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")] {
            let marked = source.numbered(&source.lines).filter(|(_, line)| has_word(line, mark));
            found.extend(marked.map(|(number, line)| text_of(number, line)));
        }
    });
}

#[test]
fn comments_cite_no_issue_numbers() {
    check_texts(
        "comments give reasons and cite no issues; an issue of another project is written project#number",
        issue_references,
    );
}

#[test]
fn the_top_level_has_only_allowed_files() {
    let names = list(&root());
    let strange: Vec<_> = names.iter().filter(|name| !is_top_level(name)).collect();
    assert!(strange.is_empty(), "the top level has unexpected files: {strange:?}; allowed: {TOP_LEVEL}");
    let ignored = read(&root().join(".gitignore"));
    for name in TOP_LEVEL_IGNORED {
        assert!(ignored.lines().any(|line| line == format!("/{name}")), ".gitignore must contain /{name}");
    }
}

// ---- running the rules ----

/// Applies a rule to every Rust file.
fn check(rule: &str, find: impl Fn(&Source, &mut Found)) {
    report(rule, &rust_sources(), find);
}

/// Applies a rule to every text file: Rust, Markdown, TOML, protobuf and shell.
fn check_texts(rule: &str, find: impl Fn(&Source, &mut Found)) {
    let mut sources = rust_sources();
    let mut paths: Vec<PathBuf> = Vec::new();
    for dir in [".", "src", "proto", "loadgen", "tests", "tuning", "benches"] {
        files_below(&root().join(dir), dir == ".", &mut paths);
    }
    for path in paths {
        let is_text =
            path.extension().is_some_and(|e| ["md", "toml", "proto", "sh"].iter().any(|text| e == *text));
        if is_text && path.is_file() {
            sources.push(Source::of_plain(&relative(&path), &read(&path)));
        }
    }
    report(rule, &sources, find);
}

fn report(rule: &str, sources: &[Source], find: impl Fn(&Source, &mut Found)) {
    assert!(sources.len() > 10, "only {} files were found", sources.len());
    let mut all = String::new();
    for source in sources {
        let mut found = Found::new();
        find(source, &mut found);
        for (line, what) in found {
            writeln!(all, "  {}:{line}: {what}", source.path).expect("writing to a String succeeds");
        }
    }
    assert!(all.is_empty(), "{rule}\n{all}");
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn list(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Collects every file below a directory in order, or only those directly in it if `only_here` is set.
fn files_below(dir: &Path, only_here: bool, files: &mut Vec<PathBuf>) {
    if !dir.is_dir() {
        return;
    }
    for name in list(dir) {
        let path = dir.join(&name);
        if path.is_file() {
            files.push(path);
        } else if !only_here && !path.is_symlink() && !["target", "node_modules"].contains(&&*name) {
            files_below(&path, only_here, files);
        }
    }
}

/// A path relative to the root, with slashes.
fn relative(path: &Path) -> String {
    let below = path.strip_prefix(root()).expect("the file is below the root");
    below.to_string_lossy().trim_start_matches("./").to_owned()
}

fn rust_sources() -> Vec<Source> {
    let mut paths = Vec::new();
    for dir in SOURCE_DIRS {
        files_below(&root().join(dir), false, &mut paths);
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    let mut sources: Vec<Source> =
        paths.iter().map(|path| Source::of_rust(&relative(path), &read(path))).collect();
    let tests: Vec<String> = sources.iter().flat_map(Source::test_files).collect();
    for source in &mut sources {
        if tests
            .iter()
            .any(|test| source.path == format!("{test}.rs") || source.path.starts_with(&format!("{test}/")))
        {
            source.in_test.fill(true);
        }
    }
    sources
}

// ---- form ----

/// The functions of a file, as the indices of their first and last lines.
fn functions(source: &Source) -> Vec<(usize, usize)> {
    let code = &source.code;
    let mut functions = Vec::new();
    for start in (0..code.len()).filter(|i| declares_function(&code[*i])) {
        let signature_end = (start..code.len()).find(|i| code[*i].ends_with(['{', ';', '}']));
        let Some(open) = signature_end.filter(|i| code[*i].ends_with('{')) else { continue };
        let close = format!("{}}}", " ".repeat(indent_of(&code[start])));
        if let Some(end) = (open + 1..code.len()).find(|i| code[*i] == close) {
            functions.push((start, end));
        }
    }
    functions
}

fn declares_function(line: &str) -> bool {
    let mut words = words(line.trim_start());
    let qualifiers = ["pub", "crate", "super", "in", "default", "const", "async", "unsafe", "extern", "safe"];
    let starts_a_word = line.trim_start().starts_with(char::is_alphabetic);
    starts_a_word && words.find(|word| !qualifiers.contains(word)) == Some("fn") && !line.contains("fn(")
}

fn long_functions(source: &Source, found: &mut Found) {
    for (start, end) in functions(source) {
        let lines = end - start + 1;
        if lines > FUNCTION_LINES_MAX {
            found.push((start + 1, format!("{lines} lines: {}", source.code[start].trim())));
        }
    }
}

fn deep_lines(source: &Source, found: &mut Found) {
    for (start, end) in functions(source) {
        if source.in_test[start] {
            continue;
        }
        let depths = control_depths(&source.code[start..=end]);
        // Only the first line of a block that is too deep is reported.
        let opens = |i: &usize| depths[*i] > NESTING_MAX && depths[i - 1] <= NESTING_MAX;
        found.extend(
            (1..depths.len())
                .filter(opens)
                .map(|i| (start + i + 1, source.code[start + i].trim().to_owned())),
        );
    }
}

/// The number of control-flow blocks around each line of a function.
///
/// A block counts if `if`, `else`, `match`, `for`, `while` or `loop` opens it. An `else` counts together with
/// its `if`. `let … else`, the braces of match arms, closures and async blocks do not count. A line that ends
/// in `{` opens a block; if the condition spans several lines, this is the next line with the same
/// indentation that ends in `{`. The block ends at the closing brace with the same indentation.
fn control_depths(code: &[String]) -> Vec<usize> {
    let mut open: Vec<usize> = Vec::new();
    let mut begun: BTreeSet<usize> = BTreeSet::new();
    let mut depths = Vec::with_capacity(code.len());
    for line in code {
        let (indent, text) = (indent_of(line), line.trim());
        if text.is_empty() {
            depths.push(open.len());
            continue;
        }
        if text.starts_with('}') {
            open.retain(|of| *of < indent);
        }
        depths.push(open.len());
        let begins = begins_control(text);
        let continues = begun.remove(&indent) && text.starts_with(['{', ')', ']', '}']);
        if text.ends_with('{') && (begins || continues) {
            open.push(indent);
        } else if begins && !text.contains('{') {
            begun.insert(indent);
        }
    }
    depths
}

/// Whether a line has a keyword that opens a block. Text before the last `=>` is a pattern with its guard.
fn begins_control(text: &str) -> bool {
    let tail = text.rsplit_once("=>").map_or(text, |(_, tail)| tail);
    let else_of_if = tail.starts_with("} else") || tail.starts_with("else ");
    else_of_if
        || words(tail).any(|word| ["if", "match", "for", "while", "loop"].contains(&word))
            && !tail.contains("for<")
}

// ---- log targets ----

/// Finds log lines whose target would be the name of an internal crate.
fn default_targets(source: &Source, found: &mut Found) {
    if !source.path.starts_with("src/crates/") {
        return;
    }
    for (number, line) in source.product() {
        let calls = ["error!(", "warn!(", "info!(", "debug!(", "trace!("];
        let Some((_, rest)) = calls.iter().find_map(|call| line.split_once(call)) else { continue };
        let first = if rest.is_empty() { source.code[number].trim() } else { rest };
        if !first.starts_with("target: LOG_TARGET") {
            found.push(text_of(number, line));
        }
    }
}

// ---- references to issues ----

/// Finds comments that cite an issue: `#` and a number without a project before it, or a word such as "issue"
/// followed by a number.
fn issue_references(source: &Source, found: &mut Found) {
    for (number, line) in source.numbered(&source.comments) {
        let lower = line.to_lowercase();
        let all: Vec<&str> = words(&lower).collect();
        let is_number = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
        let of_tasks = |word: &str| ["issue", "task", "ticket", "milestone"].contains(&word);
        let worded = all.windows(2).any(|pair| of_tasks(pair[0]) && is_number(pair[1]));
        let hashed = line.split_whitespace().any(|word| {
            let after = word.trim_start_matches(['(', '[']).strip_prefix('#');
            after.is_some_and(|number| number.starts_with(|c: char| c.is_ascii_digit()))
        });
        if worded || hashed {
            found.push((number, line.trim().to_owned()));
        }
    }
}

fn is_top_level(name: &str) -> bool {
    name.starts_with('.')
        || TOP_LEVEL.split(' ').any(|allowed| allowed == name)
        || TOP_LEVEL_IGNORED.contains(&name)
}

// ---- tests of the rules ----

/// The numbers of the lines that a rule reports for a snippet at this path.
fn lines_found(path: &str, text: &str, find: impl Fn(&Source, &mut Found)) -> Vec<usize> {
    let mut found = Found::new();
    find(&Source::of_rust(path, text), &mut found);
    found.into_iter().map(|(line, _)| line).collect()
}

#[test]
fn long_functions_are_found() {
    let body = "    x();\n".repeat(69);
    let text = format!(
        "impl A {{}}\npub(crate) async fn a(\n    b: C,\n) -> D {{\n{body}}}\nfn e();\nfn f() {{}}\n"
    );
    assert_eq!(lines_found("src/x.rs", &text, long_functions), [2]);
    let text = format!("fn a() {{\n{}}}\n", "    x();\n".repeat(68));
    assert_eq!(lines_found("src/x.rs", &text, long_functions), [0; 0]);
}

const DEEP: &str = r"fn a() {
    for b in c {
        match d {
            E if f => {
                if g
                    && h
                {
                    while i {
                        j();
                    }
                }
            }
        }
    }
}
";

const FLAT: &str = r"fn a() {
    if b {
        if c {
            let Some(d) = e else {
                return;
            };
            if f {
                g();
            } else if h {
                i.map(|j| {
                    k()
                });
            }
            match l {
                M if n => {
                    o();
                }
            }
        }
    }
}
";

#[test]
fn deep_nesting_is_found() {
    assert_eq!(lines_found("src/x.rs", DEEP, deep_lines), [9]);
    assert_eq!(lines_found("tests/x.rs", DEEP, deep_lines), [0; 0]);
    assert_eq!(lines_found("src/x.rs", FLAT, deep_lines), [0; 0]);
    assert_eq!(control_depths(&FLAT.lines().map(str::to_owned).collect::<Vec<_>>())[10], 3);
}

#[test]
fn default_targets_are_found() {
    let text =
        "warn!(1);\ninfo!(target: LOG_TARGET, 2);\ninfo!(\n    target: LOG_TARGET,\n);\ndebug!(\n    3\n);\n";
    assert_eq!(lines_found("src/crates/log/src/x.rs", text, default_targets), [1, 6]);
    assert_eq!(lines_found("src/host/x.rs", text, default_targets), [0; 0]);
}

#[test]
fn issue_references_are_found() {
    let of_task =
        format!("// see {} 12\n// (#3) did this\n// etcd#14370, #[cfg(test)] and A#1\nlet a = 1;\n", "Issue");
    assert_eq!(lines_found("src/x.rs", &of_task, issue_references), [1, 2]);
}

#[test]
fn unexpected_files_at_the_top_level_are_found() {
    assert!(
        !is_top_level("notes.txt")
            && !is_top_level("docs")
            && is_top_level(".gitignore")
            && is_top_level("src")
    );
}
