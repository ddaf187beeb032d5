//! A browser without a window, driven as the W3C's WebDriver says.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_loadtest::process::free_port;
use serde_json::{Value, json};

use crate::harness::clients;
use crate::harness::wait_for;

/// Longer than any page takes, also on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The variable that names a directory for screenshots.
const PICTURES: &str = "BRAID_TEST_PICTURES";
/// The key under which WebDriver names an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// WebDriver's code of that key.
pub const ESCAPE: &str = "\u{e00c}";
/// A script that returns whether the page has loaded, and fits the window's width. A wide table may scroll, unless it has become cards.
const FITS: &str = "
    const fits = (element) => element.scrollWidth <= element.clientWidth;
    const isUncut = (tag) => tag.getBoundingClientRect().right <= tag.closest('.store').getBoundingClientRect().right + 1;
    return !document.body.innerText.includes('Loading ...')
        && [document.documentElement, ...document.querySelectorAll(innerWidth < 640 ? 'dialog, .cards' : 'dialog')].every(fits)
        && [...document.querySelectorAll('.map .store .tag')].every(isUncut);";

/// The browser exits when this is dropped.
pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
}

impl Browser {
    /// Starts Chromium, with `dir` as its home directory. It presents any client certificate that it has there, without asking.
    pub fn start(dir: &Path) -> Self {
        let port = free_port().expect("a free port");
        let log = File::create(dir.join("chromedriver.log")).expect("a temporary folder can be written");
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={port}")).stdout(log.try_clone().expect("an open file")).stderr(Stdio::from(log));
        let driver = clients::spawn(driver.env("HOME", dir));
        let mut browser = Self { driver, port, session: String::new() };
        wait_for("the browser's driver", || browser.call("GET", "/status", &Value::Null).ok());
        let folder = format!("--user-data-dir={}", dir.join("chromium").display());
        let args = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-dev-shm-usage",
            "--window-size=1200,900",
            &folder,
        ];
        let any_certificate = json!({"*,*": {"setting": {"filters": [{}]}}});
        let prefs = json!({"profile.content_settings.exceptions.auto_select_certificate": any_certificate});
        let wanted = json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": args, "prefs": prefs}}}});
        let session = browser.call("POST", "/session", &wanted).expect("Chromium starts");
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("it has an id"));
        browser
    }

    /// Goes to a page.
    pub fn open(&self, url: &str) {
        self.ask("POST", "/url", &json!({"url": url}));
    }

    /// Runs JavaScript in the page, and returns what that returns.
    pub fn run(&self, script: &str) -> Value {
        self.ask("POST", "/execute/sync", &json!({"script": script, "args": []}))
    }

    /// The text that the page shows now.
    pub fn text(&self) -> String {
        self.run("return document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the page has this text.
    pub fn reads(&self, text: &str) {
        wait_for(&format!("a page that says {text:?}"), || self.text().contains(text).then_some(()));
    }

    /// Fails if the document has this text now, even if it is hidden.
    #[track_caller]
    pub fn must_lack(&self, text: &str) {
        let document = self.run("return document.body.textContent");
        assert!(!document.as_str().expect("a text").contains(text), "the page says {text:?}");
    }

    /// Clicks on a tab of the console.
    pub fn tab(&self, name: &str) {
        self.click(&format!("//nav/a[.='{name}']"));
        self.shows(&format!("//nav/a[.='{name}'][@aria-current]"));
    }

    /// Clicks on a button once it is enabled. While a dialog is open, only its buttons count.
    pub fn button(&self, text: &str) {
        self.click(&format!("//button[.='{text}'][not(@disabled)][ancestor::dialog or not(//dialog)]"));
    }

    /// Fills in the console's login form.
    pub fn log_in(&self, name: &str, password: &str) {
        self.types("//form[@class='login']//input[@name='name']", name);
        self.types("//form[@class='login']//input[@name='password']", password);
        self.button("Log in");
    }

    /// Moves the mouse to an element.
    pub fn point(&self, path: &str) {
        wait_for(path, || {
            let element = self.find(path)?;
            let origin = json!({ELEMENT: element.rsplit('/').next()?});
            self.ask("POST", "/execute/sync", &json!({"script": "arguments[0].scrollIntoView()", "args": [origin]}));
            let steps = [json!({"type": "pointerMove", "origin": origin, "x": 0, "y": 0})];
            let actions = json!({"actions": [{"type": "pointer", "id": "mouse", "actions": steps}]});
            self.call("POST", &format!("{}/actions", self.session), &actions).ok()
        });
    }

    /// Waits until the first element that a CSS selector finds begins in the window, below the header.
    pub fn has_in_view(&self, selector: &str) {
        let script = format!(
            "const top = document.querySelector({selector:?})?.getBoundingClientRect().top;
             return top >= document.querySelector('header').offsetHeight && top < innerHeight;"
        );
        wait_for(&format!("{selector} to be in the window"), || (self.run(&script) == true).then_some(()));
    }

    /// Clicks on the first thing that this XPath finds, once it is there. A page that is drawn anew meanwhile is asked again.
    pub fn click(&self, path: &str) {
        wait_for(path, || self.call("POST", &format!("{}/click", self.find(path)?), &json!({})).ok());
    }

    /// Types into a field, in the place of what is there.
    pub fn types(&self, path: &str, text: &str) {
        wait_for(path, || {
            let field = self.find(path)?;
            self.call("POST", &format!("{field}/clear"), &json!({})).ok()?;
            self.call("POST", &format!("{field}/value"), &json!({"text": text})).ok()
        });
    }

    /// Types at the end of a field.
    pub fn adds(&self, path: &str, text: &str) {
        // Control and End, and neither of them any more.
        let text = format!("\u{e009}\u{e010}\u{e000}{text}");
        wait_for(path, || self.call("POST", &format!("{}/value", self.find(path)?), &json!({"text": text})).ok());
    }

    /// Selects the content of a field, and pastes `text` there through the clipboard.
    pub fn pastes(&self, path: &str, text: &str) {
        let field = wait_for(path, || self.find(path));
        let script = "const [field, text] = arguments;
            const copy = (event) => { event.clipboardData.setData('text/plain', text); event.preventDefault(); };
            addEventListener('copy', copy, { once: true });
            field.focus();
            field.select();";
        let args = json!([{ELEMENT: field.rsplit('/').next()}, text]);
        self.ask("POST", "/execute/sync", &json!({"script": script, "args": args}));
        // Control with C, and with V.
        self.presses("\u{e009}c");
        self.presses("\u{e009}v");
    }

    /// Presses these keys together.
    pub fn presses(&self, keys: &str) {
        let steps = |kind: &'static str| keys.chars().map(move |key| json!({"type": kind, "value": key}));
        let steps: Vec<Value> = steps("keyDown").chain(steps("keyUp").rev()).collect();
        self.ask("POST", "/actions", &json!({"actions": [{"type": "key", "id": "keyboard", "actions": steps}]}));
    }

    /// Waits until this XPath finds something.
    pub fn shows(&self, path: &str) {
        wait_for(path, || self.find(path));
    }

    /// Checks that a phone shows the screen without scrolling sideways, and without cutting off a tag such as a store's state. If
    /// [`PICTURES`] names a directory, saves a picture of the screen on a phone and on a desktop.
    pub fn check_layout(&self, name: &str) {
        let emulate = |command: &str, params: Value| {
            self.ask("POST", "/goog/cdp/execute", &json!({"cmd": format!("Emulation.{command}"), "params": params}));
        };
        for (ending, width) in [("-phone", 390), ("", 1280)] {
            let resize = |height: u64| {
                let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
                emulate("setDeviceMetricsOverride", metrics);
            };
            resize(800);
            wait_for(&format!("{name} to fit into {width} pixels"), || (self.run(FITS) == true).then_some(()));
            let Some(folder) = std::env::var_os(PICTURES) else { continue };
            resize(self.run("return document.documentElement.scrollHeight").as_u64().expect("a height").min(1_800));
            let picture = self.ask("GET", "/screenshot", &Value::Null);
            let png = STANDARD.decode(picture.as_str().expect("a picture")).expect("base64");
            let file = Path::new(&folder).join(format!("{name}{ending}.png"));
            std::fs::write(file, png).expect("the folder of pictures can be written");
        }
        emulate("clearDeviceMetricsOverride", json!({}));
    }

    /// The first element that this XPath finds now.
    pub fn find(&self, path: &str) -> Option<String> {
        let found = self.call("POST", &format!("{}/element", self.session), &json!({"using": "xpath", "value": path}));
        Some(format!("{}/element/{}", self.session, found.ok()?[ELEMENT].as_str()?))
    }

    fn ask(&self, method: &str, path: &str, body: &Value) -> Value {
        self.call(method, &format!("{}{path}", self.session), body).unwrap_or_else(|why| panic!("{path}: {why}"))
    }

    /// What the driver answers, or why it does not do it.
    fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let said = |error: std::io::Error| error.to_string();
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).map_err(said)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).map_err(said)?;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .map_err(said)?;
        // The driver leaves the connection open, whatever it is told.
        let (mut answer, mut length) = (BufReader::new(stream), 0);
        for line in answer.by_ref().lines() {
            let line = line.map_err(said)?.to_lowercase();
            if let Some(given) = line.strip_prefix("content-length:") {
                length = given.trim().parse().map_err(|_| line.clone())?;
            }
            if line.is_empty() {
                break;
            }
        }
        let mut body = vec![0; length];
        answer.read_exact(&mut body).map_err(said)?;
        let value = serde_json::from_slice::<Value>(&body).map_err(|error| error.to_string())?["value"].take();
        match value["error"].as_str() {
            Some(error) => Err(format!("{error}: {}", value["message"].as_str().unwrap_or_default())),
            None => Ok(value),
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !self.session.is_empty() {
            if std::thread::panicking() {
                let script =
                    json!({"script": "return `${location}\n${document.body.innerText.slice(0, 4000)}`", "args": []});
                let page = self.call("POST", &format!("{}/execute/sync", self.session), &script).unwrap_or_default();
                eprintln!("---- the browser shows {}", page.as_str().unwrap_or("nothing"));
            }
            _ = self.call("DELETE", &self.session, &Value::Null);
        }
        _ = self.driver.kill();
        _ = self.driver.wait();
    }
}
