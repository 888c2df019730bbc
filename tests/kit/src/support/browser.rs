//! Drives a headless Chromium for the tests of the web UI. It speaks the DevTools protocol, whose
//! messages are NUL-terminated JSON, over two named pipes.

mod web_ui;

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::Command;
use std::thread;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc::{Receiver, channel};

pub use self::web_ui::Screen;
use super::services::chromium;
use super::{wait_until, wait_while_progressing, with_stall_timeout};
use crate::common::process::{Process, run};

/// An element that this many presses of the Tab key do not reach counts as unreachable by keyboard.
const MAX_TAB_PRESSES: usize = 200;

/// The DevTools protocol's bit for the Shift key.
const SHIFT_MODIFIER: u8 = 8;

/// A browser with one page, at first on a laptop's screen. Dropping it kills the browser.
pub struct Browser {
    /// The pipe from which the browser reads commands.
    requests: File,
    /// The responses and events that the browser has sent.
    messages: Receiver<Value>,
    /// The DevTools session ID, which directs a command to the page. It is `None` until the page
    /// is attached.
    session: Option<String>,
    last_request_id: u64,
    _process: Process,
    _dir: TempDir,
}

impl Browser {
    pub async fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let [requests, answers] = ["requests", "answers"].map(|name| dir.path().join(name));
        run(Command::new("mkfifo").args([&requests, &answers]));

        // Chromium expects the pipes as file descriptors 3 and 4. `setpriv` kills it if the test
        // binary dies.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "sh", "-c", "exec \"$@\" 3<requests 4>answers"]);
        command.arg("sh").arg(chromium()).current_dir(dir.path());
        command.args([
            "--headless",
            "--remote-debugging-pipe",
            "--user-data-dir=profile",
            "--disable-gpu",
            "--disable-quic",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--disable-dev-shm-usage",
            "--no-first-run",
            "--hide-scrollbars",
        ]);
        // Chromium refuses to run as root with its sandbox.
        if run(Command::new("id").arg("-u")).trim() == "0" {
            command.arg("--no-sandbox");
        }
        let process = Process::start(command, &dir.path().join("log"));

        // Opening the pipe only for writing would block until the browser has opened it.
        let requests = File::options().read(true).write(true).open(requests).unwrap();
        let (sender, received) = channel(16);
        thread::spawn(move || {
            let answers = BufReader::new(File::open(answers).unwrap());
            for answer in answers.split(b'\0').map_while(Result::ok) {
                sender.blocking_send(serde_json::from_slice(&answer).unwrap()).ok();
            }
        });

        let mut browser = Self {
            requests,
            messages: received,
            session: None,
            last_request_id: 0,
            _process: process,
            _dir: dir,
        };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"})).await;
        // With `flatten`, commands for the page use the same pipe as those for the browser, and
        // carry a `sessionId`.
        let attach = json!({"targetId": page["targetId"], "flatten": true});
        let session = browser.call("Target.attachToTarget", attach).await;
        browser.session = Some(session["sessionId"].as_str().unwrap().to_owned());
        browser.resize(Screen::LAPTOP).await;
        browser
    }

    /// Sends a command, and returns its result. See <https://chromedevtools.github.io/devtools-protocol/>.
    pub async fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last_request_id += 1;
        let mut request =
            json!({"id": self.last_request_id, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).unwrap();

        // Skip the browser's events until the response arrives.
        loop {
            let answer = with_stall_timeout(method, self.messages.recv()).await;
            let mut answer = answer.expect("the browser runs");
            if answer["id"] == self.last_request_id {
                assert!(answer["error"].is_null(), "{method}: {answer}");
                return answer["result"].take();
            }
        }
    }

    pub async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url})).await;
        // A click on a tab would replace the token in the address before the page has taken it.
        wait_until("the page to take the token", async || {
            let has_token = self.evaluate("location.hash.startsWith('#token=')").await;
            (has_token == false).then_some(())
        })
        .await;
    }

    /// Evaluates JavaScript in the page, and returns its value. A promise is awaited.
    pub async fn evaluate(&mut self, script: &str) -> Value {
        let parameters = json!({"expression": script, "awaitPromise": true, "returnByValue": true});
        let mut answer = self.call("Runtime.evaluate", parameters).await;
        assert!(answer["exceptionDetails"].is_null(), "{script}: {answer}");
        answer["result"]["value"].take()
    }

    /// Returns the text of the first element that matches `selector`, if there is one and it is
    /// visible.
    pub async fn text(&mut self, selector: &str) -> Option<String> {
        let script = format!(
            "(() => {{
               const element = document.querySelector({});
               return element?.checkVisibility() ? element.innerText : null;
             }})()",
            json!(selector)
        );
        self.evaluate(&script).await.as_str().map(str::to_owned)
    }

    /// Waits until the element that matches `selector` contains all of `words`, and returns its
    /// text.
    pub async fn wait_for(&mut self, selector: &str, words: &[&str]) -> String {
        let description = format!("`{selector}` with {words:?}");
        wait_while_progressing(&description, async || {
            let text =
                self.text(selector).await.ok_or_else(|| "no such visible element".to_owned())?;
            if words.iter().all(|word| text.contains(word)) { Ok(text) } else { Err(text) }
        })
        .await
    }

    /// Waits until the element exists, is visible and is enabled, as a user would have to, and then
    /// clicks it.
    pub async fn click(&mut self, selector: &str) {
        let script = format!(
            "(() => {{
               const element = document.querySelector({});
               if (!element || element.disabled || !element.checkVisibility()) return false;
               element.click();
               return true;
             }})()",
            json!(selector)
        );
        let description = format!("`{selector}` to click on");
        wait_while_progressing(&description, async || match self.evaluate(&script).await {
            Value::Bool(true) => Ok(()),
            other => Err(other),
        })
        .await;
    }

    /// Types into the field that has the focus.
    pub async fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text})).await;
    }

    /// Moves the focus to the element with Tab or Shift+Tab. It waits whenever the element is not
    /// visible, because the page can remove it between two key presses.
    pub async fn tab_to(&mut self, selector: &str) {
        let locate_target = format!(
            "(() => {{
               const target = document.querySelector({});
               if (!target?.checkVisibility()) return null;
               if (target === document.activeElement) return 'focused';
               const position = document.activeElement.compareDocumentPosition(target);
               return position & Node.DOCUMENT_POSITION_PRECEDING ? 'before' : 'after';
             }})()",
            json!(selector)
        );
        let description = format!("`{selector}` to move the focus to");
        for _ in 0..MAX_TAB_PRESSES {
            let position = wait_until(&description, async || {
                self.evaluate(&locate_target).await.as_str().map(str::to_owned)
            })
            .await;
            let modifiers = match position.as_str() {
                "focused" => return,
                "before" => SHIFT_MODIFIER,
                _ => 0,
            };
            self.press(json!({"key": "Tab", "windowsVirtualKeyCode": 9, "modifiers": modifiers}))
                .await;
        }
        panic!("the Tab key does not reach `{selector}`");
    }

    /// Uses a button with the keyboard alone.
    pub async fn activate(&mut self, selector: &str) {
        self.tab_to(selector).await;
        self.press_enter().await;
    }

    pub async fn press_enter(&mut self) {
        self.press(json!({"key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r"})).await;
    }

    /// Presses and releases the key that these parameters of `Input.dispatchKeyEvent` describe.
    async fn press(&mut self, mut key: Value) {
        for event_type in ["keyDown", "keyUp"] {
            key["type"] = event_type.into();
            self.call("Input.dispatchKeyEvent", key.clone()).await;
        }
    }

    pub async fn resize(&mut self, Screen { width, height }: Screen) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await;
    }

    /// Returns the visible part of the page as a PNG.
    pub async fn screenshot(&mut self) -> Vec<u8> {
        let picture = self.call("Page.captureScreenshot", json!({"format": "png"})).await;
        BASE64_STANDARD.decode(picture["data"].as_str().unwrap()).unwrap()
    }
}
