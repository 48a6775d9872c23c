//! A real browser, spoken to in WebDriver's plain JSON: Chromium through its chromedriver.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::{Value, json};

use super::http::Api;
use super::process::ChildGuard;
use super::wait::{WAIT_TIMEOUT, wait_until};

/// A browser with one window; ends with the test.
#[derive(Debug)]
pub struct Browser {
    driver: Api,
    session: String,
    _process: ChildGuard,
}

impl Browser {
    /// Starts one without a screen.
    pub fn start() -> Self {
        let mut process = ChildGuard(
            Command::new("chromedriver")
                .arg("--port=0")
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .spawn()
                .expect("chromedriver is missing: on Debian install chromium and chromium-driver"),
        );
        let lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        let port = lines.map_while(Result::ok).find_map(|line| {
            let (_, port) = line.split_once("started successfully on port ")?;
            port.trim_end_matches('.').parse::<u16>().ok()
        });
        let driver = Api { address: ([127, 0, 0, 1], port.expect("chromedriver did not start")).into() };
        // As root Chromium starts without its sandbox alone; a container's /dev/shm may be too small for it.
        let args =
            ["--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--lang=en"];
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "browserName": "chrome",
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let new_session = send_command(driver, Method::POST, "/session", &capabilities);
        let session = new_session["sessionId"].as_str().unwrap().to_owned();
        Self { driver, session, _process: process }
    }

    #[track_caller]
    fn session_command(&self, endpoint: &str, body: &Value) -> Value {
        send_command(self.driver, Method::POST, &format!("/session/{}/{endpoint}", self.session), body)
    }

    /// Opens a page, and waits until it is loaded.
    #[track_caller]
    pub fn open(&self, api: Api, path: &str) {
        self.session_command("url", &json!({ "url": format!("http://{}{path}", api.address) }));
    }

    /// What a function body returns in the page.
    #[track_caller]
    pub fn run_script(&self, script: &str) -> Value {
        self.session_command("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// The text that a person sees of the first element that is selected so; empty where there is none.
    #[track_caller]
    pub fn text(&self, selector: &str) -> String {
        let text = self.run_script(&format!("return document.querySelector({selector:?})?.innerText ?? ''"));
        text.as_str().unwrap().to_owned()
    }

    /// Waits until the text of an element has this in it.
    #[track_caller]
    pub fn wait_text(&self, selector: &str, expected: &str) -> String {
        wait_until(format!("{selector} says {expected:?}"), WAIT_TIMEOUT, || {
            let text = self.text(selector);
            if text.contains(expected) { Ok(text) } else { Err(text) }
        })
    }

    /// Types into an element as a person does, one that is not hidden; what is in it goes first.
    #[track_caller]
    pub fn type_text(&self, selector: &str, text: &str) {
        let element = self.find_element(selector);
        self.session_command(&format!("element/{element}/clear"), &json!({}));
        self.session_command(&format!("element/{element}/value"), &json!({ "text": text }));
    }

    /// Clicks on an element that can be seen.
    #[track_caller]
    pub fn click(&self, selector: &str) {
        let element = self.find_element(selector);
        self.session_command(&format!("element/{element}/click"), &json!({}));
    }

    fn find_element(&self, selector: &str) -> String {
        let reference =
            self.session_command("element", &json!({ "using": "css selector", "value": selector }));
        reference.as_object().unwrap().values().next().unwrap().as_str().unwrap().to_owned()
    }

    /// Everything that the console has said since this was asked last: errors and what the policy refused.
    #[track_caller]
    pub fn take_console_log(&self) -> Vec<String> {
        let entries = self.session_command("se/log", &json!({ "type": "browser" }));
        entries.as_array().unwrap().iter().map(|line| line["message"].as_str().unwrap().to_owned()).collect()
    }

    /// Makes the window so large, and the page `light` or `dark`.
    #[track_caller]
    pub fn emulate(&self, (width, height): (u32, u32), scheme: &str) {
        let screen =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        for (cmd, params) in
            [("Emulation.setDeviceMetricsOverride", screen), ("Emulation.setEmulatedMedia", features)]
        {
            self.session_command("goog/cdp/execute", &json!({ "cmd": cmd, "params": params }));
        }
    }

    /// Whether pages may run scripts from now on.
    #[track_caller]
    pub fn set_scripts_enabled(&self, enabled: bool) {
        let params = json!({ "value": !enabled });
        self.session_command(
            "goog/cdp/execute",
            &json!({ "cmd": "Emulation.setScriptExecutionDisabled", "params": params }),
        );
    }

    /// Keeps a picture of the whole page in the folder that `SCREENSHOTS` names, if it names one.
    #[track_caller]
    pub fn save_screenshot(&self, name: &str) {
        let Some(dir) = std::env::var_os("SCREENSHOTS") else { return };
        let params = json!({ "format": "png", "captureBeyondViewport": true });
        let screenshot = self.session_command(
            "goog/cdp/execute",
            &json!({ "cmd": "Page.captureScreenshot", "params": params }),
        );
        let png = STANDARD.decode(screenshot["data"].as_str().unwrap()).unwrap();
        std::fs::write(Path::new(&dir).join(format!("{name}.png")), png).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Else the browser outlives its driver.
        let _ = self.driver.send(Method::DELETE, &format!("/session/{}", self.session), &[], "");
    }
}

#[track_caller]
fn send_command(driver: Api, method: Method, path: &str, body: &Value) -> Value {
    let response = driver.send(method, path, &[("content-type", "application/json")], body.to_string());
    let response = response.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(response.status, 200, "{path} {body}: {}", response.text());
    response.json()["value"].clone()
}
