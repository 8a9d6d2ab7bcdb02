//! Parses YAML 1.2 into the same tree as JSON, so that job files in both formats share one definition.
//!
//! Scalars follow the core schema: `true` is a boolean, and `yes` is a string. The file is first parsed into [`Node`]s,
//! in which aliases are shared. Then [`mod@expand`] expands them, up to a memory limit. Custom tags are not supported.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
    rc::Rc,
};

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Tag};
use serde_json::{Number, Value};

use self::expand::{Node, expand};
use super::{Dialect, JobFileError, hidden, read::MAX_TABLES, unique::DUPLICATE};

mod expand;

/// The maximum nesting depth, including through aliases. Deeper recursion could overflow the stack.
const MAX_DEPTH: usize = 64;

/// Parses a file with a single YAML document.
///
/// # Errors
/// A syntax error with its position, or the path of a duplicate key.
pub(super) fn parse(text: &str, dialect: Dialect) -> Result<Value, JobFileError> {
    let text = without_tabs(text);
    let mut reader = Reader { events: Parser::new_from_str(&text), anchors: HashMap::new(), maps: 0, dialect };

    let mut document = None;
    loop {
        match reader.next()? {
            Event::DocumentStart(_) if document.is_none() => {
                let event = reader.next()?;
                document = Some(reader.node(event, 0)?.0);
            }
            Event::DocumentStart(_) => return Err(JobFileError::Syntax("expected one document".to_owned())),
            Event::StreamEnd => break,
            _ => {}
        }
    }

    document.map_or(Ok(Value::Null), |document| expand(&document, dialect))
}

/// YAML allows a tab between a key's colon and its value, but the scanner does not. Replaces such tabs by spaces,
/// except in quoted and block scalars.
fn without_tabs(text: &str) -> Cow<'_, str> {
    if !text.contains(":\t") {
        return Cow::Borrowed(text);
    }

    // Replace all such tabs, and parse the result to find the spans of the quoted and block scalars.
    let spaced = text.replace(":\t", ": ");
    let scalars = Parser::new_from_str(&spaced).map_while(Result::ok).filter_map(|(event, span)| {
        let is_literal = matches!(event, Event::Scalar(_, style, ..) if style != ScalarStyle::Plain);
        is_literal.then(|| (span.start.line(), span.start.col())..(span.end.line(), span.end.col()))
    });

    // Take the original characters inside those spans, and the replaced ones elsewhere.
    let mut scalars = scalars.peekable();
    let mut position = (1, 0);
    let choose = |(written, spaced): (char, char)| {
        while scalars.next_if(|scalar| scalar.end <= position).is_some() {}
        let is_in_scalar = scalars.peek().is_some_and(|scalar| scalar.contains(&position));
        let (line, column) = position;
        position = if written == '\n' { (line + 1, 0) } else { (line, column + 1) };
        if is_in_scalar { written } else { spaced }
    };
    Cow::Owned(text.chars().zip(spaced.chars()).map(choose).collect())
}

/// A node, and the number of levels below it.
type NodeWithDepth = (Rc<Node>, usize);

struct Reader<'a> {
    events: Parser<'a, saphyr_parser::StrInput<'a>>,
    anchors: HashMap<usize, NodeWithDepth>,
    maps: usize,
    dialect: Dialect,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<Event<'a>, JobFileError> {
        match self.events.next_event() {
            Some(Ok((event, span))) => {
                // Reject invisible characters and typographic quotes around a plain scalar. YAML would treat them as
                // part of the value, but a user who intends that would quote it.
                if let Event::Scalar(text, ScalarStyle::Plain, ..) = &event
                    && let Some(suspicious) = hidden::find_at_edges(text)
                {
                    let before = text.find(suspicious).map_or(0, |offset| text[..offset].chars().count());
                    return Err(hidden::character_error(suspicious, span.start.line(), span.start.col() + before + 1));
                }
                Ok(event)
            }
            Some(Err(error)) => Err(syntax_error(&error)),
            None => Ok(Event::StreamEnd),
        }
    }

    /// Reads the value that begins with `event`, nested `depth` levels deep. Also returns how many levels the value
    /// itself has, so that an alias to it can be checked against [`MAX_DEPTH`].
    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<NodeWithDepth, JobFileError> {
        if depth > MAX_DEPTH {
            return Err(too_deep());
        }

        let (anchor, (node, levels)) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                (anchor, (scalar(&text, style, tag.as_deref(), self.dialect)?, 0))
            }
            Event::SequenceStart(anchor, tag) => {
                check_container_tag(tag.as_deref(), "seq")?;
                (anchor, self.sequence(depth)?)
            }
            Event::MappingStart(anchor, tag) => {
                check_container_tag(tag.as_deref(), "map")?;
                (anchor, self.mapping(depth)?)
            }
            // An anchor is registered only after its value is parsed, so a recursive alias fails here.
            Event::Alias(anchor) => {
                let (node, levels) =
                    self.anchors.get(&anchor).ok_or_else(|| value_error("expected an alias outside of its anchor"))?;
                return if depth + levels > MAX_DEPTH { Err(too_deep()) } else { Ok((Rc::clone(node), *levels)) };
            }
            _ => return Err(value_error("expected a value")),
        };

        let nested = (Rc::new(node), levels);
        // Remember the value for aliases. The anchor id 0 means that the value has no anchor.
        if anchor > 0 {
            self.anchors.insert(anchor, nested.clone());
        }
        Ok(nested)
    }

    fn sequence(&mut self, depth: usize) -> Result<(Node, usize), JobFileError> {
        let mut nodes = Vec::new();
        let mut levels = 0;
        loop {
            let event = match self.next()? {
                Event::SequenceEnd => return Ok((Node::List(nodes), levels)),
                event => event,
            };
            let (node, below) =
                self.node(event, depth + 1).map_err(|error| prefix_path(&format!("[{}]", nodes.len()), error))?;
            levels = levels.max(below + 1);
            nodes.push(node);
        }
    }

    /// Reads a map's entries up to its end. Returns the map, and the number of levels below it.
    fn mapping(&mut self, depth: usize) -> Result<(Node, usize), JobFileError> {
        self.maps += 1;
        if self.maps > MAX_TABLES {
            return Err(JobFileError::Syntax("expected at most 100,000 maps".to_owned()));
        }

        let mut entries = BTreeMap::new();
        let mut merged = None;
        let mut levels = 0;
        loop {
            let (key, style) = match self.next()? {
                Event::MappingEnd => return Ok((Node::Map { entries, merged }, levels)),
                Event::Scalar(text, style, ..) => (text, style),
                _ => return Err(value_error("expected strings as keys")),
            };
            let event = self.next()?;
            let (node, below) = self.node(event, depth + 1).map_err(|error| prefix_path(&key, error))?;
            levels = levels.max(below + 1);

            let is_merge = key == "<<" && style == ScalarStyle::Plain;
            let earlier = if is_merge { merged.replace(node) } else { entries.insert(key.to_string(), node) };
            if earlier.is_some() {
                return Err(prefix_path(&key, value_error(DUPLICATE)));
            }
        }
    }
}

/// An error about the current value. Its callers add the path with [`prefix_path`].
fn value_error(problem: impl Into<String>) -> JobFileError {
    JobFileError::Field { field: String::new(), problem: problem.into() }
}

/// Prepends a key or an index to the path of an error.
fn prefix_path(step: &str, error: JobFileError) -> JobFileError {
    let JobFileError::Field { field, problem } = error else { return error };
    let dot = if field.is_empty() || field.starts_with('[') { "" } else { "." };
    JobFileError::Field { field: format!("{step}{dot}{field}"), problem }
}

fn too_deep() -> JobFileError {
    JobFileError::Syntax(format!("expected at most {MAX_DEPTH} levels"))
}

/// Describes a syntax error and its position in one line.
fn syntax_error(error: &ScanError) -> JobFileError {
    let marker = error.marker();
    let info = error.info().lines().collect::<Vec<_>>().join(", ");
    JobFileError::Syntax(format!("{info} at line {} column {}", marker.line(), marker.col() + 1))
}

fn check_container_tag(tag: Option<&Tag>, expected: &str) -> Result<(), JobFileError> {
    match tag {
        Some(tag) if !(tag.is_yaml_core_schema() && tag.suffix == expected) => Err(unknown_tag(tag)),
        _ => Ok(()),
    }
}

fn unknown_tag(tag: &Tag) -> JobFileError {
    value_error(format!("expected a value without the tag {}{}", tag.handle, tag.suffix))
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>, dialect: Dialect) -> Result<Node, JobFileError> {
    let is_plain = match tag {
        None => style == ScalarStyle::Plain,
        // YAML parses a lone `!` as a tag, but in a condition or a script the user means a negation.
        Some(tag) if tag.handle.is_empty() && tag.suffix == "!" => match dialect {
            Dialect::Current => {
                return Err(value_error("expected quotes around a value that begins with !, or YAML drops the !"));
            }
            Dialect::Legacy => false,
        },
        Some(tag) if tag.is_yaml_core_schema() => match tag.suffix.as_str() {
            "str" => false,
            "null" | "bool" | "int" | "float" => true,
            _ => return Err(unknown_tag(tag)),
        },
        Some(tag) => return Err(unknown_tag(tag)),
    };
    Ok(if is_plain { Node::Plain(text.to_owned()) } else { Node::String(text.to_owned()) })
}

/// Resolves a plain scalar by the core schema (YAML 1.2.2, 10.3.2). Returns `None` if the scalar is a string. Numbers
/// that JSON cannot represent, such as `.inf`, count as strings.
fn resolve_plain_scalar(text: &str) -> Option<Value> {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Some(Value::Null),
        "true" | "True" | "TRUE" => return Some(Value::Bool(true)),
        "false" | "False" | "FALSE" => return Some(Value::Bool(false)),
        _ => {}
    }

    // Hexadecimal and octal integers.
    let parse_radix = |digits: Option<&str>, base| {
        let digits = digits.filter(|digits| !digits.starts_with(['+', '-']))?;
        u64::from_str_radix(digits, base).ok().map(Value::from)
    };
    if let Some(number) = parse_radix(text.strip_prefix("0x"), 16).or_else(|| parse_radix(text.strip_prefix("0o"), 8)) {
        return Some(number);
    }

    // Decimal integers. One that exceeds 64 bits becomes a float.
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !unsigned.is_empty() && unsigned.bytes().all(|byte| byte.is_ascii_digit()) {
        let whole = text.strip_prefix('+').unwrap_or(text);
        let number = whole.parse::<u64>().map(Number::from).or_else(|_| whole.parse::<i64>().map(Number::from));
        return number.ok().or_else(|| Number::from_f64(whole.parse().ok()?)).map(Value::Number);
    }

    // Floats. Require a digit after the optional point, because Rust would also parse `inf` and `infinity`.
    let starts_with_digit = unsigned.strip_prefix('.').unwrap_or(unsigned).starts_with(|c: char| c.is_ascii_digit());
    if !starts_with_digit {
        return None;
    }
    Number::from_f64(text.parse().ok()?).map(Value::Number)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(text: &str) -> Result<Value, JobFileError> {
        super::parse(text, Dialect::Current)
    }

    #[test]
    fn scalars_keep_their_spelling_where_a_string_is_wanted() {
        let job = "{env: {A: &a 010, B: 3.10, C: True}, priority: *a, array: {entries: [1e3], count: 0x10}}";
        let read = json!({
            "env": {"A": "010", "B": "3.10", "C": "True"}, "priority": 10, "array": {"entries": ["1e3"], "count": 16},
        });
        assert_eq!(parse(job).unwrap(), read);
        assert_eq!(parse(&format!("jobs: {{env: {job}}}")).unwrap(), json!({"jobs": {"env": read}}));
        let params = parse("params: {a: {default: 01}, b: {type: int, default: 01}}").unwrap();
        assert_eq!(params, json!({"params": {"a": {"default": "01"}, "b": {"type": "int", "default": 1}}}));
    }

    #[test]
    fn own_keys_win_over_merged_ones_and_earlier_maps_over_later_ones() {
        let merged = parse("a: &a {x: 1, y: 1}\nb: &b {<<: *a, y: 2, z: 2}\nc: {w: 3, <<: [*b, {w: 4, z: 4, v: 4}]}");
        assert_eq!(merged.unwrap()["c"], json!({"v": 4, "w": 3, "x": 1, "y": 2, "z": 2}));
        assert_eq!(parse("a: [{<<: 1}]").unwrap_err().to_string(), "a[0].<<: expected a map or a list of maps");
        assert_eq!(parse("'<<': 1").unwrap(), json!({"<<": 1}));
    }

    #[test]
    fn a_tab_after_a_colon_is_kept_in_scalars_only() {
        let read = parse("ä:\tx\nb:\t|\n  äll:\tmake\n  c:\td\nc:\t'é:\t'\nd:\ty\n").unwrap();
        assert_eq!(read, json!({"ä": "x", "b": "äll:\tmake\nc:\td\n", "c": "é:\t", "d": "y"}));
    }

    #[test]
    fn scalars_are_those_of_the_core_schema() {
        for (text, value) in [
            ("1", json!(1)),
            ("-7", json!(-7)),
            ("+7", json!(7)),
            ("0x1F", json!(31)),
            ("0o17", json!(15)),
            ("010", json!(10)),
            ("0.5", json!(0.5)),
            (".5", json!(0.5)),
            ("1e3", json!(1000.0)),
            ("true", json!(true)),
            ("yes", json!("yes")),
            ("inf", json!("inf")),
            ("1h30m", json!("1h30m")),
            ("1.2.3", json!("1.2.3")),
            ("'1'", json!("1")),
            ("!!str 1", json!("1")),
            ("~", json!(null)),
            ("", json!(null)),
            ("18446744073709551615", json!(u64::MAX)),
        ] {
            assert_eq!(parse(&format!("a: {text}\n")).unwrap(), json!({ "a": value }), "{text}");
        }
    }

    #[test]
    fn aliases_stand_for_values_within_a_bound() {
        let text = "a: &x [1, {b: 2}]\nc: *x\n";
        assert_eq!(parse(text).unwrap(), json!({"a": [1, {"b": 2}], "c": [1, {"b": 2}]}));
        let mut laughs = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
        for prefix_path in 1..20 {
            let of = format!("*a{}, ", prefix_path - 1).repeat(10);
            laughs.push_str(&format!("a{prefix_path}: &a{prefix_path} [{of}]\n"));
        }
        let long = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(2_000));
        for text in [laughs, long] {
            assert!(parse(&text).unwrap_err().to_string().starts_with("too many values"));
        }
        let chain: String = (1..50_000)
            .map(|prefix_path| format!("a{prefix_path}: &a{prefix_path} [*a{}]\n", prefix_path - 1))
            .collect();
        assert_eq!(parse(&format!("a0: &a0 x\n{chain}")), Err(too_deep()));
        assert!(parse("a: &x [*x]").is_err(), "within itself");
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        assert!(parse(&deep).is_err());
    }
}
