//! Converts text to a tree of nodes with positions.
//!
//! The parser limits the nesting depth and key length. This module limits the size of the text, and
//! the nodes, bytes and depth after alias expansion.

use std::collections::HashMap;

use serde_yaml::granit_parser::{Event, Options, Parser, ScalarStyle, Span, StructureStyle};

use crate::limits::{MAX_DEPTH, MAX_EXPANDED_BYTES, MAX_NODES, MAX_TEXT_BYTES};
use crate::problem::{Pos, Sink, quote_value};
use crate::{quotes, syntax};

/// The parser's anchor ID for a value that has no anchor.
const NO_ANCHOR: usize = 0;

/// A YAML value with its position in the file.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) at: Pos,
    pub(crate) value: Value,
}

#[derive(Clone, Debug)]
pub(crate) enum Value {
    /// No value, `~` or `null`.
    Null,
    /// A scalar as written, without its quotes. `quoted` is true for every style except plain.
    Scalar { text: String, quoted: bool },
    /// A list.
    List(Vec<Node>),
    /// Key-value pairs in file order.
    Mapping(Vec<(Node, Node)>),
}

/// Parses the first YAML document. Returns `None` if an error prevents building a tree, in which
/// case the error is in `sink`.
pub(crate) fn build(text: &str, sink: &mut Sink) -> Option<Node> {
    if text.len() > MAX_TEXT_BYTES {
        sink.report(Pos::FILE, format!("the file is {} bytes long", text.len()))
            .expected(format!("at most {MAX_TEXT_BYTES} bytes"));
        return None;
    }

    let mut builder = Builder::default();
    let mut documents = 0;
    for event in Parser::new_from_str_with_options(text, parser_options()) {
        match event {
            Err(error) => {
                // Discard earlier errors. The preceding text cannot be trusted either, because a
                // missing quote can swallow whole sections.
                *sink = Sink::default();
                let error = quotes::find_open(text, parser_options()).unwrap_or(error);
                syntax::report(&error, builder.unclosed(), text, sink);
                return None;
            }
            Ok((Event::Scalar { style, .. }, span))
                if builder.is_runaway_string(style, span, text) =>
            {
                *sink = Sink::default();
                sink.report(position(span), "this quote is not closed within its value")
                    .expected(
                        "a closing quote, or more indentation for the string's further lines",
                    );
                return None;
            }
            Ok((Event::DocumentStart { .. }, span)) => {
                documents += 1;
                if documents == 2 {
                    sink.report(position(span), "a second YAML document starts here")
                        .expected("one cluster configuration per file")
                        .hint("remove the `---`, or move the rest to a separate file");
                    break;
                }
            }
            Ok((event, span)) => builder.handle_event(event, span, sink)?,
        }
    }

    match builder.root {
        Some(root) if !matches!(root.value, Value::Null) => Some(root),
        _ => {
            sink.report(Pos::FILE, "the file contains no configuration")
                .expected("at least the keys `cluster`, `secret_file`, `vips` and `hosts`");
            None
        }
    }
}

fn parser_options() -> Options {
    let mut options = Options::default();
    options.set_emit_comments(false);
    options.flow_nesting_limit = MAX_DEPTH;
    options.block_nesting_limit = MAX_DEPTH;
    options
}

/// A list or mapping whose end has not been read yet.
struct OpenCollection {
    node: Node,
    anchor: usize,
    /// In a mapping, the key whose value comes next.
    key: Option<Node>,
    style: StructureStyle,
}

impl OpenCollection {
    const fn new(at: Pos, value: Value, anchor: usize, style: StructureStyle) -> Self {
        Self {
            node: Node { at, value },
            anchor,
            key: None,
            style,
        }
    }
}

#[derive(Default)]
struct Builder {
    open: Vec<OpenCollection>,
    anchors: HashMap<usize, (Node, Size)>,
    nodes: usize,
    bytes: usize,
    root: Option<Node>,
}

impl Builder {
    /// Position of the outermost `[` or `{` that is still open.
    fn unclosed(&self) -> Option<Pos> {
        self.open
            .iter()
            .find(|open| open.style == StructureStyle::Flow)
            .map(|open| open.node.at)
    }

    /// Whether a scalar is a string whose closing quote seems to be missing.
    fn is_runaway_string(&self, style: ScalarStyle, span: Span, text: &str) -> bool {
        let (Some(parent), Some(bytes)) = (self.open.last(), span.byte_range()) else {
            return false;
        };

        let block = quotes::Block {
            column: parent.node.at.column,
            is_list: matches!(parent.node.value, Value::List(_)),
        };
        parent.style == StructureStyle::Block && quotes::is_runaway(text, bytes, style, block)
    }

    /// Processes one parser event. Returns `None` if parsing must stop, for example because a limit
    /// is exceeded.
    fn handle_event(&mut self, event: Event<'_>, span: Span, sink: &mut Sink) -> Option<()> {
        let at = position(span);
        // A YAML tag, such as `!!str`, is an error but does not stop parsing.
        reject_tag(&event, span, sink);

        match event {
            Event::Scalar {
                value,
                style,
                anchor_id,
                ..
            } => {
                let node = Node {
                    at,
                    value: scalar(value.into_owned(), style),
                };
                self.count_against_limits(Size::of(&node), at, sink)?;
                self.attach(node, anchor_id, sink)?;
            }
            Event::SequenceStart {
                style, anchor_id, ..
            } => {
                self.count_against_limits(Size::EMPTY, at, sink)?;
                self.open.push(OpenCollection::new(
                    at,
                    Value::List(Vec::new()),
                    anchor_id,
                    style,
                ));
            }
            Event::MappingStart {
                style, anchor_id, ..
            } => {
                self.count_against_limits(Size::EMPTY, at, sink)?;
                self.open.push(OpenCollection::new(
                    at,
                    Value::Mapping(Vec::new()),
                    anchor_id,
                    style,
                ));
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                if let Some(done) = self.open.pop() {
                    self.attach(done.node, done.anchor, sink)?;
                }
            }
            Event::Alias { anchor_id, .. } => self.expand_alias(anchor_id, at, sink)?,
            _ => {}
        }
        Some(())
    }

    fn expand_alias(&mut self, anchor: usize, at: Pos, sink: &mut Sink) -> Option<()> {
        let Some(&(_, size)) = self.anchors.get(&anchor) else {
            sink.report(at, "this alias refers to the value that contains it")
                .expected("an alias of a value that ends before it");
            return None;
        };
        self.count_against_limits(size, at, sink)?;

        let (original, _) = self.anchors.get(&anchor)?;
        let value = original.value.clone();
        self.attach(Node { at, value }, NO_ANCHOR, sink)
    }

    /// Counts a value against the limits, before it is copied.
    fn count_against_limits(&mut self, size: Size, at: Pos, sink: &mut Sink) -> Option<()> {
        self.nodes += size.nodes;
        self.bytes += size.bytes;

        let excess = if self.nodes > MAX_NODES {
            format!("has more than {MAX_NODES} values")
        } else if self.bytes > MAX_EXPANDED_BYTES {
            format!("is larger than {} MiB", MAX_EXPANDED_BYTES >> 20)
        } else if size.depth > 0 && self.open.len() + size.depth > MAX_DEPTH {
            format!("is nested more than {MAX_DEPTH} levels deep")
        } else {
            return Some(());
        };

        sink.report(at, format!("the file {excess} once aliases are expanded"))
            .expected("a configuration of reasonable size");
        None
    }

    /// Adds a finished node to its parent. The copy stored for an anchor counts towards the limits
    /// too, because nested anchors store nested copies.
    fn attach(&mut self, node: Node, anchor: usize, sink: &mut Sink) -> Option<()> {
        if anchor != NO_ANCHOR {
            let size = Size::of(&node);
            self.count_against_limits(size, node.at, sink)?;
            self.anchors.insert(anchor, (node.clone(), size));
        }

        let Some(parent) = self.open.last_mut() else {
            self.root.get_or_insert(node);
            return Some(());
        };
        match &mut parent.node.value {
            Value::List(items) => items.push(node),
            Value::Mapping(entries) => match parent.key.take() {
                None => parent.key = Some(node),
                Some(key) => entries.push((key, node)),
            },
            Value::Null | Value::Scalar { .. } => {}
        }
        Some(())
    }
}

fn reject_tag(event: &Event<'_>, span: Span, sink: &mut Sink) {
    if let Some(tag) = event.tag() {
        let at = position(span.tag_span().unwrap_or(span));
        sink.report(
            at,
            format!(
                "the YAML tag {} is not supported",
                quote_value(&tag.original())
            ),
        )
        .expected("plain values")
        .hint("remove the tag");
    }
}

/// What a value contributes to the limits.
#[derive(Clone, Copy)]
struct Size {
    nodes: usize,
    bytes: usize,
    /// Levels of values below this one.
    depth: usize,
}

impl Size {
    const EMPTY: Self = Self {
        nodes: 1,
        bytes: 0,
        depth: 0,
    };

    fn of(node: &Node) -> Self {
        match &node.value {
            Value::Null => Self::EMPTY,
            Value::Scalar { text, .. } => Self {
                bytes: text.len(),
                ..Self::EMPTY
            },
            Value::List(items) => items.iter().fold(Self::EMPTY, Self::with_child),
            Value::Mapping(entries) => entries
                .iter()
                .flat_map(|(key, value)| [key, value])
                .fold(Self::EMPTY, Self::with_child),
        }
    }

    fn with_child(self, child: &Node) -> Self {
        let child = Self::of(child);
        Self {
            nodes: self.nodes + child.nodes,
            bytes: self.bytes + child.bytes,
            depth: self.depth.max(child.depth + 1),
        }
    }
}

fn scalar(text: String, style: ScalarStyle) -> Value {
    let quoted = !matches!(style, ScalarStyle::Plain { .. });
    if !quoted && matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL") {
        return Value::Null;
    }
    Value::Scalar { text, quoted }
}

fn position(span: Span) -> Pos {
    let Span { start, end, .. } = span;
    let width = if start.line() == end.line() {
        end.col().saturating_sub(start.col())
    } else {
        1
    };
    Pos {
        line: start.line(),
        column: start.col() + 1,
        width: width.max(1),
    }
}
