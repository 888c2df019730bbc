//! Reads an XML response of SNS into a tree of elements.

use std::borrow::Cow;

use aws_smithy_xml::decode::{Document, ScopedDecoder, try_data};

/// The elements whose children are read. Any element that neither this list nor [`TEXT_ELEMENTS`]
/// names is skipped.
const PARENT_ELEMENTS: [&str; 9] = [
    "PublishBatchResult",
    "Successful",
    "Failed",
    "member",
    "GetTopicAttributesResult",
    "Attributes",
    "entry",
    "Errors",
    "Error",
];
/// The elements whose text is read.
const TEXT_ELEMENTS: [&str; 6] = ["Id", "MessageId", "Code", "SenderFault", "key", "value"];
/// The deepest nesting of a document that is accepted, which bounds the recursion.
const MAX_DEPTH: usize = 16;

#[derive(Default)]
pub(super) struct XmlElement<'a> {
    /// The element's name, which is empty for the root.
    name: &'static str,
    text: Cow<'a, str>,
    children: Vec<Self>,
}

impl<'a> XmlElement<'a> {
    /// Returns the root element, or `None` if the document is malformed or truncated.
    pub(super) fn parse(body: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(body).ok()?.trim();

        // The syntax is checked first, because the decoder treats a syntax error as the end of the
        // document. That could hide a batch's list of failed entries.
        let mut depth = 0;
        for token in Document::new(text) {
            (_, depth) = token.ok()?;
            if depth > MAX_DEPTH {
                return None;
            }
        }
        // An element is still open, so the document is truncated.
        if depth > 0 {
            return None;
        }

        let mut document = Document::new(text);
        let mut root = document.root_element().ok()?;
        let children = Self::read_children(&mut root)?;
        Some(Self { children, ..Self::default() })
    }

    pub(super) fn child(&self, name: &str) -> Option<&Self> {
        self.children.iter().find(|child| child.name == name)
    }

    pub(super) fn text_of(&self, name: &str) -> Option<String> {
        self.child(name).map(|child| child.text.trim().to_owned())
    }

    /// Returns the elements within the child `name`. A missing child counts as an empty list.
    pub(super) fn list(&self, name: &str) -> &[Self] {
        self.child(name).map_or_default(|list| list.children.as_slice())
    }

    fn read_children(parent: &mut ScopedDecoder<'a, '_>) -> Option<Vec<Self>> {
        let mut children = Vec::new();
        while let Some(mut tag) = parent.next_tag() {
            let tag_name = tag.start_el().local();
            let text_name = TEXT_ELEMENTS.into_iter().find(|name| *name == tag_name);
            let parent_name = PARENT_ELEMENTS.into_iter().find(|name| *name == tag_name);
            if let Some(name) = text_name {
                children.push(Self { name, text: try_data(&mut tag).ok()?, ..Self::default() });
            } else if let Some(name) = parent_name {
                children.push(Self {
                    name,
                    children: Self::read_children(&mut tag)?,
                    ..Self::default()
                });
            }
        }
        Some(children)
    }
}
