// Starts a playground and a browser for page.mjs.

import { spawn } from "node:child_process";
import { createHash, randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

/** Starts three members. Returns their ids, URLs and pids, and a function that ends them. */
export async function startPlayground(program) {
  // A playground whose ports are taken ends at once.
  for (let attempt = 0; attempt < 5; attempt++) {
    const dir = mkdtempSync(join(tmpdir(), "metastore-page-"));
    const options = ["--members", 3, "--port", randomInt(7000, 9000), "--data-dir", dir];
    const child = spawn(program, ["playground", ...options], {
      stdio: ["pipe", "pipe", "inherit"],
    });
    const ended = once(child, "exit");
    process.on("exit", () => child.kill());
    const stop = async () => {
      child.kill();
      await ended;
      rmSync(dir, { recursive: true });
    };
    const members = [];
    for await (const line of createInterface(child.stdout)) {
      const [, id, url, pid] = /^member (\d+) +(\S+) +pid (\d+)/.exec(line) ?? [];
      if (id) members.push({ id, url, pid: Number(pid) });
      if (line.startsWith("ready")) return { members, stop };
    }
    await stop();
  }
  throw new Error("the playground does not start");
}

/** Starts a cluster of one in `dir`. Returns its port, and a function that ends it. */
export async function startMember(program, dir, options) {
  // A member whose ports are taken ends at once.
  for (let attempt = 0; attempt < 5; attempt++) {
    const port = randomInt(9000, 10_000);
    const place = ["--port", port, "--cluster", `http://127.0.0.1:${port + 1}`, "--data-dir", port];
    const child = spawn(program, [...place, ...options], {
      cwd: dir,
      stdio: ["ignore", "ignore", "pipe"],
    });
    const ended = once(child, "exit");
    process.on("exit", () => child.kill("SIGKILL"));
    const stop = () => child.kill("SIGKILL") && ended;
    for await (const line of createInterface(child.stderr)) {
      if (!line.includes("became leader")) continue;
      // The member would wait for a reader of its log.
      setImmediate(() => child.stderr.resume());
      return { port, stop };
    }
  }
  throw new Error("the member does not start");
}

export function startBrowser(executablePath) {
  // Playwright itself turns off background networking, updates and sync.
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
}

/** Serves the page from the sources in `dir` as ui.rs does, so that a change needs no compilation. */
export function serveSources(context, dir) {
  const read = (name) => readFileSync(join(dir, name), "utf8");
  const names = read("../ui.rs").match(/\w+\.js(?=")/g);
  const parts = { style: read("style.css"), script: names.map(read).join("") };
  const body = read("page.html").replace(/<\/(style|script)>/g, (end, tag) => parts[tag] + end);
  const allow = (_, tag) =>
    `${tag}-src 'sha256-${createHash("sha256").update(parts[tag]).digest("base64")}'`;
  return context.route("**/-/ui", async (route) => {
    const name = "content-security-policy";
    const policy = (await route.fetch()).headers()[name] ?? "";
    const headers = { [name]: policy.replace(/(style|script)-src '[^']+'/g, allow) };
    await route.fulfill({ body, headers, contentType: "text/html" });
  });
}
