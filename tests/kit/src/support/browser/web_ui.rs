//! Moves between the tabs of the web UI, and checks its layout and its accessibility.

use std::fs;

use serde_json::json;

use super::Browser;
use crate::support::services::axe_script;
use crate::support::wait_while_progressing;

/// The name of each tab is both the fragment of its link and the ID of its section.
const TABS: [&str; 5] = ["overview", "parked", "events", "sinks", "system"];

/// A script that runs all default rules of axe-core, and returns one line per offending element.
const LIST_VIOLATIONS: &str = "
    axe.run({resultTypes: ['violations']}).then(({violations}) => violations.flatMap(
      (rule) => rule.nodes.map((node) => `${rule.id}: ${node.html}: ${node.failureSummary}`)))";

/// The size of a browser's viewport in CSS pixels.
#[derive(Clone, Copy, Debug)]
pub struct Screen {
    pub width: u32,
    pub height: u32,
}

impl Screen {
    /// The screen on which the Overview must need no scrolling.
    pub const LAPTOP: Self = Self { width: 1366, height: 768 };
    /// The narrowest screen on which no tab may scroll sideways.
    pub const PHONE: Self = Self { width: 360, height: 800 };
}

impl Browser {
    /// Clicks the link of a tab, and waits until that tab is shown.
    pub async fn show_tab(&mut self, tab: &str) {
        self.click(&link_to(tab)).await;
        self.wait_for_tab(tab).await;
    }

    /// Like [`Self::show_tab`], but with the keyboard alone.
    pub async fn show_tab_by_keyboard(&mut self, tab: &str) {
        self.activate(&link_to(tab)).await;
        self.wait_for_tab(tab).await;
    }

    async fn wait_for_tab(&mut self, tab: &str) {
        self.wait_for(&format!("{}[aria-current=page]", link_to(tab)), &[]).await;
        self.wait_for(&format!("section#{tab}"), &[]).await;
    }

    /// Waits until the Overview's verdict is `verdict`, and asserts that the browser's title begins
    /// with it.
    pub async fn wait_for_verdict(&mut self, verdict: &str) {
        let read_both = "[document.querySelector('#state')?.innerText.trim(), document.title]";
        let title = wait_while_progressing(verdict, async || {
            let texts = self.evaluate(read_both).await;
            if texts[0] == verdict { Ok(texts[1].clone()) } else { Err(texts) }
        })
        .await;
        assert!(title.as_str().unwrap().starts_with(verdict), "{title} lacks `{verdict}`");
    }

    /// Visits every tab, and returns the page's visible text on each. It ends on the Overview.
    pub async fn text_of_each_tab(&mut self) -> Vec<String> {
        let mut texts = Vec::new();
        for tab in TABS {
            self.show_tab(tab).await;
            texts.push(self.wait_for("body", &[]).await);
        }
        self.show_tab("overview").await;
        texts
    }

    /// Waits until some tab shows `text`, and asserts that no tab shows it twice. It ends on the
    /// Overview.
    pub async fn assert_no_tab_repeats(&mut self, text: &str) {
        let tabs = wait_while_progressing(text, async || {
            let tabs = self.text_of_each_tab().await;
            if tabs.iter().any(|tab| tab.contains(text)) { Ok(tabs) } else { Err(()) }
        })
        .await;
        for tab in tabs {
            assert!(tab.matches(text).count() <= 1, "`{text}` is repeated in:\n{tab}");
        }
    }

    /// Asserts that no tab scrolls sideways on a phone or a laptop, and that the Overview needs no
    /// scrolling at all on the laptop, where it ends. `state` names the situation in a failure.
    pub async fn assert_layout_fits(&mut self, state: &str) {
        // The overview of a directory of relays has no tabs.
        let has_tabs = self.text("nav").await.is_some();
        for screen in [Screen::PHONE, Screen::LAPTOP] {
            self.resize(screen).await;
            if has_tabs {
                for tab in TABS {
                    self.show_tab(tab).await;
                    self.assert_no_sideways_scrolling(&format!("{state}, {tab}")).await;
                }
                self.show_tab("overview").await;
            } else {
                self.assert_no_sideways_scrolling(state).await;
            }
        }

        let height = self.evaluate("document.documentElement.scrollHeight").await;
        let text = self.wait_for("body", &[]).await;
        assert_eq!(height, Screen::LAPTOP.height, "{state}: the Overview is too tall:\n{text}");
    }

    /// Asserts that neither the page nor its open dialog is wider than the space that it has.
    pub async fn assert_no_sideways_scrolling(&mut self, state: &str) {
        let list_overflows = "[...document.querySelectorAll('html, dialog[open]')]
            .filter((it) => it.scrollWidth > it.clientWidth)
            .map((it) => `${it.localName} needs ${it.scrollWidth} of ${it.clientWidth} pixels`)";
        assert_eq!(self.evaluate(list_overflows).await, json!([]), "{state} scrolls sideways");
    }

    /// Applies [`Self::assert_accessible`] to every tab. It ends on the Overview.
    pub async fn assert_every_tab_is_accessible(&mut self, state: &str) {
        for tab in TABS {
            self.show_tab(tab).await;
            self.assert_accessible(&format!("{state}, {tab}")).await;
        }
        self.show_tab("overview").await;
    }

    /// Asserts that axe-core finds no violation in what the page shows now, in the dark and in the
    /// light color scheme.
    pub async fn assert_accessible(&mut self, state: &str) {
        // The page's Content-Security-Policy does not apply to a script that DevTools evaluates.
        if self.evaluate("'axe' in window").await == false {
            let source = fs::read_to_string(axe_script()).unwrap();
            self.call("Runtime.evaluate", json!({"expression": source})).await;
        }
        for scheme in ["dark", "light"] {
            let preference = json!({"name": "prefers-color-scheme", "value": scheme});
            self.call("Emulation.setEmulatedMedia", json!({"features": [preference]})).await;
            let violations = self.evaluate(LIST_VIOLATIONS).await;
            assert!(violations == json!([]), "{state}, {scheme}: {violations:#}");
        }
    }

    /// Asserts that no `<img>` tag in a test's data has become an element, on any tab. The web UI
    /// itself has no image.
    pub async fn assert_markup_is_text(&mut self) {
        assert_eq!(self.evaluate("document.images.length").await, 0, "a text has become HTML");
    }
}

fn link_to(tab: &str) -> String {
    format!("nav a[href='#{tab}']")
}
