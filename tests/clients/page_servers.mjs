// Steps of page.mjs that need a member with other options than those of the playground.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { PAGE_SOURCES, browser, faults, look, program } from "./page_driver.mjs";
import { serveSources, startMember } from "./page_setup.mjs";

/** Runs a step with a directory, and with functions that start members and open pages until it ends. */
async function withSite(step) {
  const dir = mkdtempSync(join(tmpdir(), "metastore-page-"));
  const endings = [];
  const start = async (options) => {
    const { port, stop } = await startMember(program, dir, options.split(" "));
    endings.push(stop);
    return port;
  };
  const open = async (address, options) => {
    const context = await browser.newContext({
      viewport: { width: 1180, height: 720 },
      ...options,
    });
    endings.push(() => context.close());
    if (PAGE_SOURCES) await serveSources(context, PAGE_SOURCES);
    const page = await context.newPage();
    page.on("pageerror", (error) => faults.push(error.stack));
    await page.goto(address);
    return {
      page,
      see: (selector, hasText) => page.locator(selector, { hasText }).first().waitFor(),
    };
  };
  const run = (line, input) =>
    execFileSync(program, line.split(" "), { cwd: dir, input, stdio: "pipe" });
  try {
    await step({ dir, start, open, run });
  } finally {
    for (const end of endings.reverse()) await end();
    rmSync(dir, { recursive: true });
  }
}

const signsInOnAPortThatWantsCertificates = () =>
  withSite(async ({ dir, start, open, run }) => {
    for (const line of [
      "ca",
      "member one --valid 20d",
      "client root",
      "client ada",
      "client laptop",
    ])
      run(`cert ${line}`);
    const port = await start(
      "--cert-file certs/member-one.crt --key-file certs/member-one.key --trusted-ca-file certs/ca.crt " +
        `--client-cert-auth --bcrypt-cost 4 --quota-backend-bytes 1GiB --backup-url file://${dir}/archive`,
    );
    const origin = `https://127.0.0.1:${port}`;
    const access = `--endpoints ${origin} --cacert certs/ca.crt --cert certs/client-root.crt --key certs/client-root.key`;
    for (const line of [
      "put app/color blue",
      "role add app",
      "role grant app read app/ --prefix",
      "user add root",
      "user grant root root",
      "user add ada",
      "user grant ada app",
      "auth enable",
    ])
      run(`${line} ${access}`, "secret\n");
    const withCertificate = (name, hash) => {
      const [certPath, keyPath] = ["crt", "key"].map((end) => `${dir}/certs/client-${name}.${end}`);
      return open(`${origin}/-/ui#${hash}`, {
        ignoreHTTPSErrors: true,
        clientCertificates: [{ origin, certPath, keyPath }],
      });
    };

    const ada = await withCertificate("ada", "keys/app/color");
    await ada.see("#account", "ada");
    await ada.see("#detail", "read only");
    await ada.see("#curl", "--cert");

    // This certificate opens the port, but names no user.
    const { page, see } = await withCertificate("laptop", "cluster");
    await page.getByLabel("User").fill("root");
    await page.getByLabel("Password").fill("secret");
    await page.keyboard.press("Enter");
    await see("#account", "root");
    await see("#store", /Keys1Size.*Quota0 % of 1 GiBLast back-up\d+ s ago/);
    assert.match(await page.locator("#store .bad").innerText(), /in (19|20) days/);
    await look("secure", page);
  });

const showsTheLagOfAStandby = () =>
  withSite(async ({ start, open }) => {
    const source = await start("--id 1");
    const standby = await start(`--follow http://127.0.0.1:${source}`);
    const { see } = await open(`http://127.0.0.1:${standby}/-/ui`);
    await see("#replication", /Lag0 revisions, \d+ s/);
  });

export const serverSteps = [signsInOnAPortThatWantsCertificates, showsTheLagOfAStandby];
