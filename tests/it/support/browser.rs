//! A real Chromium without a window, driven by its DevTools protocol: JSON over two pipes.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::Command;
use std::thread;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc::{Receiver, channel};

use super::services::chromium;
use super::{next_move, wait_while_moving};
use crate::common::process::{Process, run};

/// One of these with one page; dropping it ends it.
pub(crate) struct Browser {
    requests: File,
    answers: Receiver<Value>,
    /// Names the page in each request.
    session: Option<String>,
    last: u64,
    _process: Process,
    _dir: TempDir,
}

impl Browser {
    pub(crate) async fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let [requests, answers] = ["requests", "answers"].map(|name| dir.path().join(name));
        run(Command::new("mkfifo").args([&requests, &answers]));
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
        // It refuses to start as root with its own protection.
        if run(Command::new("id").arg("-u")).trim() == "0" {
            command.arg("--no-sandbox");
        }
        let process = Process::start(command, &dir.path().join("log"));
        // Open for both, so that this does not wait for the browser.
        let requests = File::options().read(true).write(true).open(requests).unwrap();
        let (sender, received) = channel(16);
        thread::spawn(move || {
            let answers = BufReader::new(File::open(answers).unwrap());
            for answer in answers.split(0).map_while(Result::ok) {
                sender.blocking_send(serde_json::from_slice(&answer).unwrap()).ok();
            }
        });
        let session = None;
        let last = 0;
        let mut browser =
            Self { requests, answers: received, session, last, _process: process, _dir: dir };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"})).await;
        let attach = json!({"targetId": page["targetId"], "flatten": true});
        let session = browser.call("Target.attachToTarget", attach).await;
        browser.session = Some(session["sessionId"].as_str().unwrap().to_owned());
        browser
    }

    /// A command of the protocol: <https://chromedevtools.github.io/devtools-protocol/>.
    pub(crate) async fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last += 1;
        let mut request = json!({"id": self.last, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).unwrap();
        loop {
            let answer = next_move(method, self.answers.recv()).await;
            let mut answer = answer.expect("the browser runs");
            if answer["id"] == self.last {
                assert!(answer["error"].is_null(), "{method}: {answer}");
                return answer["result"].take();
            }
        }
    }

    pub(crate) async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url})).await;
    }

    /// What JavaScript gives in the page, once it is there if it is a promise.
    pub(crate) async fn evaluate(&mut self, script: &str) -> Value {
        let how = json!({"expression": script, "awaitPromise": true, "returnByValue": true});
        let mut answer = self.call("Runtime.evaluate", how).await;
        assert!(answer["exceptionDetails"].is_null(), "{script}: {answer}");
        answer["result"]["value"].take()
    }

    /// The text of the first element that a selector finds, as it can be seen.
    pub(crate) async fn text(&mut self, selector: &str) -> Option<String> {
        let script = format!("document.querySelector({})?.innerText", json!(selector));
        self.evaluate(&script).await.as_str().map(str::to_owned)
    }

    /// Waits until an element is there with all of these words.
    pub(crate) async fn wait_for(&mut self, selector: &str, words: &[&str]) -> String {
        let what = format!("`{selector}` with {words:?}");
        wait_while_moving(&what, async || {
            let text = self.text(selector).await.ok_or_else(|| "no such element".to_owned())?;
            if words.iter().all(|word| text.contains(word)) { Ok(text) } else { Err(text) }
        })
        .await
    }

    /// Clicks as a visitor does: on what is there, can be seen, and is not switched off.
    pub(crate) async fn click(&mut self, selector: &str) {
        let script = format!(
            "(() => {{
               const element = document.querySelector({});
               if (!element || element.disabled || !element.checkVisibility()) return false;
               element.click();
               return true;
             }})()",
            json!(selector)
        );
        let what = format!("`{selector}` to click on");
        wait_while_moving(&what, async || match self.evaluate(&script).await {
            Value::Bool(true) => Ok(()),
            other => Err(other),
        })
        .await;
    }

    /// Types into the field that has the focus.
    pub(crate) async fn write(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text})).await;
    }

    /// Sets the window's size.
    pub(crate) async fn resize(&mut self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await;
    }

    /// What can be seen, as a PNG.
    pub(crate) async fn picture(&mut self) -> Vec<u8> {
        let picture = self.call("Page.captureScreenshot", json!({"format": "png"})).await;
        BASE64_STANDARD.decode(picture["data"].as_str().unwrap()).unwrap()
    }
}
