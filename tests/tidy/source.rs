//! A source file as text, separated into code, comments, literals and test code in one pass over its
//! characters.

use crate::lines_found;

/// The violations of a rule: line numbers, starting at 1, and descriptions.
pub type Found = Vec<(usize, String)>;

/// A file, line by line.
pub struct Source {
    /// The path relative to the root.
    pub path: String,
    /// The unchanged lines.
    pub lines: Vec<String>,
    /// The lines with comments and literals replaced by blanks.
    pub code: Vec<String>,
    /// The lines with everything but comments replaced by blanks.
    pub comments: Vec<String>,
    /// Whether each line is test code.
    pub in_test: Vec<bool>,
}

/// The class of a character in a Rust file.
#[derive(Clone, Copy, PartialEq)]
enum Class {
    Code,
    Comment,
    Literal,
}

impl Source {
    pub fn of_rust(path: &str, text: &str) -> Self {
        let classes = classify(text);
        let only = |class| -> Vec<String> {
            let of_char = |(c, of): (char, &Class)| if *of == class || c == '\n' { c } else { ' ' };
            let kept: String = text.chars().zip(&classes).map(of_char).collect();
            kept.lines().map(|line| line.trim_end().to_owned()).collect()
        };
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        let (code, comments) = (only(Class::Code), only(Class::Comment));
        let is_test_file = path.starts_with("tests/")
            || path.starts_with("benches/")
            || path.starts_with("src/crates/") && path.split('/').nth(3) == Some("tests");
        let mut in_test = vec![is_test_file; lines.len()];
        for start in 0..lines.len() {
            let attribute = code[start].trim();
            if attribute.starts_with("#[test]") || attribute.starts_with("#[cfg(test)]") {
                let end = item_end(&code, start);
                in_test[start..=end].fill(true);
            }
        }
        Self { path: path.to_owned(), lines, code, comments, in_test }
    }

    /// A file that is not Rust. All of its text counts as comments.
    pub fn of_plain(path: &str, text: &str) -> Self {
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        let code = vec![String::new(); lines.len()];
        Self {
            path: path.to_owned(),
            comments: lines.clone(),
            in_test: vec![false; lines.len()],
            code,
            lines,
        }
    }

    /// Lines with their numbers, starting at 1.
    pub fn numbered<'a>(&self, lines: &'a [String]) -> impl Iterator<Item = (usize, &'a str)> + use<'a> {
        lines.iter().enumerate().map(|(i, line)| (i + 1, line.as_str()))
    }

    /// The code outside tests, with line numbers.
    pub fn product(&self) -> impl Iterator<Item = (usize, &str)> {
        self.numbered(&self.code).filter(|(number, _)| !self.in_test[number - 1])
    }

    /// Finds a text in the code outside tests.
    pub fn find(&self, text: &str, found: &mut Found) {
        found.extend(
            self.product()
                .filter(|(_, line)| line.contains(text))
                .map(|(number, line)| text_of(number, line)),
        );
    }

    /// The paths (without `.rs`) of the modules that this file declares under `#[cfg(test)]`.
    pub fn test_files(&self) -> Vec<String> {
        let (dir, file) = self.path.rsplit_once('/').unwrap_or(("", &self.path));
        let base = match file {
            "mod.rs" | "lib.rs" | "main.rs" => dir.to_owned(),
            _ => format!("{dir}/{}", file.trim_end_matches(".rs")),
        };
        let declared = |line: &String| -> Option<String> {
            let name = line.trim().trim_start_matches("pub ").strip_prefix("mod ")?.strip_suffix(';')?;
            Some(format!("{base}/{name}"))
        };
        self.code
            .iter()
            .zip(&self.in_test)
            .filter(|(_, in_test)| **in_test)
            .filter_map(|(l, _)| declared(l))
            .collect()
    }
}

/// The index of the last line of the item whose attributes begin at `start`.
fn item_end(code: &[String], start: usize) -> usize {
    let indent = indent_of(&code[start]);
    let is_end = |line: &String| {
        let text = line.trim();
        indent_of(line) == indent
            && !text.starts_with('#')
            && (text.starts_with('}') || text.ends_with([';', '}', ',']))
    };
    (start..code.len()).find(|i| is_end(&code[*i])).unwrap_or(code.len() - 1)
}

/// Classifies every character of a Rust file. Quotation marks belong to their literals.
fn classify(text: &str) -> Vec<Class> {
    let chars: Vec<char> = text.chars().collect();
    let mut classes = Vec::with_capacity(chars.len());
    while classes.len() < chars.len() {
        let at = classes.len();
        let (class, end) = piece_at(&chars, at);
        assert!(end > at, "a piece must not be empty");
        classes.resize(end.min(chars.len()), class);
    }
    classes
}

/// The class and the end of the piece that begins at `at`: a whole comment or literal, or a single character
/// of code.
fn piece_at(chars: &[char], at: usize) -> (Class, usize) {
    let at_is = |i: usize, c: char| chars.get(i) == Some(&c);
    let after_word = at > 0 && (chars[at - 1].is_alphanumeric() || chars[at - 1] == '_');
    match chars[at] {
        '/' if at_is(at + 1, '/') => {
            (Class::Comment, (at..chars.len()).find(|i| chars[*i] == '\n').unwrap_or(chars.len()))
        }
        '/' if at_is(at + 1, '*') => (Class::Comment, block_comment_end(chars, at)),
        '"' => (Class::Literal, quoted_end(chars, at + 1, '"')),
        'r' | 'b' | 'c' if !after_word => match raw_string_end(chars, at) {
            Some(end) => (Class::Literal, end),
            None => (Class::Code, at + 1),
        },
        // A character literal has a closing quotation mark after one character or an escape; a lifetime has
        // none.
        '\'' if at_is(at + 1, '\\') => (Class::Literal, quoted_end(chars, at + 1, '\'')),
        '\'' if at_is(at + 2, '\'') => (Class::Literal, at + 3),
        _ => (Class::Code, at + 1),
    }
}

fn block_comment_end(chars: &[char], at: usize) -> usize {
    let (mut depth, mut i) = (0usize, at);
    while i + 1 < chars.len() {
        match (chars[i], chars[i + 1]) {
            ('/', '*') => (depth, i) = (depth + 1, i + 2),
            ('*', '/') => (depth, i) = (depth - 1, i + 2),
            _ => i += 1,
        }
        if depth == 0 {
            return i;
        }
    }
    chars.len()
}

fn quoted_end(chars: &[char], mut i: usize, quote: char) -> usize {
    while i < chars.len() && chars[i] != quote {
        i += if chars[i] == '\\' { 2 } else { 1 };
    }
    i + 1
}

/// The end of a raw string that begins at `at` with its `r`, `br` or `cr`.
fn raw_string_end(chars: &[char], at: usize) -> Option<usize> {
    let r = if chars[at] == 'r' { at } else { at + 1 };
    if chars.get(r) != Some(&'r') {
        return None;
    }
    let hashes = chars[r + 1..].iter().take_while(|c| **c == '#').count();
    let open = r + 1 + hashes;
    if chars.get(open) != Some(&'"') {
        return None;
    }
    let closes = |i: &usize| {
        chars[*i] == '"' && chars[i + 1..].iter().take(hashes).filter(|c| **c == '#').count() == hashes
    };
    (open + 1..chars.len()).find(closes).map(|i| i + 1 + hashes)
}

pub fn indent_of(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// The words of a line: identifiers, keywords and numbers.
pub fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

pub fn has_word(line: &str, word: &str) -> bool {
    words(line).any(|found| found == word)
}

/// A line as an entry of [`Found`].
pub fn text_of(number: usize, line: &str) -> (usize, String) {
    (number, line.trim().to_owned())
}

#[test]
fn comments_and_literals_are_removed_from_code() {
    let text = r##"let a = "// no \" unsafe"; // unsafe "
/* unsafe /* */ unsafe */ let b = 'x'; let c: &'a str;
let d = br#"unsafe " "#; let e = '\''; let r#f = b"unsafe";
"##;
    let source = Source::of_rust("src/x.rs", text);
    assert!(source.code.iter().all(|line| !line.contains("unsafe")), "{:?}", source.code);
    assert!(
        source.code[1].ends_with("let c: &'a str;") && source.code[2].contains("let r#f = b"),
        "{:?}",
        source.code
    );
    assert_eq!(source.comments[0].trim(), "// unsafe \"");
}

#[test]
fn test_code_is_recognized() {
    let text = r"fn a() {
    x.unwrap();
}

#[cfg(test)]
mod tests {
    fn b() {
        x.unwrap();
    }
}
fn c() {
    y.unwrap();
}
";
    assert_eq!(lines_found("src/x.rs", text, |source, found| source.find(".unwrap()", found)), [2, 12]);
    assert_eq!(lines_found("tests/x.rs", text, |source, found| source.find(".unwrap()", found)), [0; 0]);
    let source = Source::of_rust("src/a/mod.rs", "#[cfg(test)]\nmod b;\nmod c;\n");
    assert_eq!(source.test_files(), ["src/a/b"]);
    assert_eq!(Source::of_rust("src/a/x.rs", "#[cfg(test)]\npub mod b;\n").test_files(), ["src/a/x/b"]);
}
