// Drives the web page in headless Chromium, over a playground of three members.
//
// usage: node page.mjs METASTORE CHROMIUM
// docs/web-page.md describes the variables PAGE_KEYS, PAGE_SHOTS and PAGE_SOURCES.

import assert from "node:assert/strict";
import {
  PAGE_KEYS,
  PAGE_SOURCES,
  browser,
  click,
  config,
  confirm,
  context,
  edit,
  faults,
  get,
  headers,
  look,
  members,
  page,
  post,
  put,
  putMany,
  role,
  see,
  send,
  stop,
  url,
  visit,
} from "./page_driver.mjs";
import { folderSteps } from "./page_folders.mjs";
import { serverSteps } from "./page_servers.mjs";
import { valueSteps } from "./page_values.mjs";

/** Edits a new key and clicks Save. Returns the write, which is held back on its way. */
async function holdSave(key) {
  await put(key, "old");
  await visit(`keys/${key}`);
  await see("#detail h2", key);
  await edit("new");
  let hold;
  const held = new Promise((resolve) => (hold = resolve));
  await page.route(`${url}/${key}`, hold);
  await click("Save");
  const write = await held;
  await page.route(`${url}/${key}`, (later) => later.continue());
  return write;
}

async function showsTheCluster() {
  await page.goto(PAGE_SOURCES ? `${url}/-/ui` : url);
  await see("#health", "Healthy: 3 of 3");
  await see("#curl", `curl ${url}/-/cluster`);
  await putMany("users/", PAGE_KEYS);
  const rates = page.locator("#rates strong");
  for (let writes = 0; !(await rates.allTextContents()).every((rate) => /[1-9]/.test(rate));) {
    assert(writes++ < 5000, "no rates are shown");
    await put("jobs/last", "done");
  }
  await see("#store", /Keys[1-9][\d,]+Size[\d.]+ [KM]iBQuotanoneLast back-upnot set up/);
  await see("#rates .scale", /^[125][\d,]*0$/);
  await see("#rates .times", /\d:\d\d:\d\d.*\d:\d\d:\d\d/);
  await look("cluster");
}

async function findsAKey() {
  for (const pool of [5, 10]) await put("config/database", config(pool));
  await put("config/features/search", "on");
  await role("link", "Keys").click();
  await click("users/");
  await click("Show more");
  await see("#tree a", "0000399");
  assert.equal(await page.locator("#tree a").count(), 400);
  await click("users/");
  const search = role("searchbox", "Find a key");
  await search.fill("users/000765");
  await see("#tree a", "users/0007654");
  await search.fill("S/0009999 ");
  await search.press("Enter");
  await see("#found", "Found 1 among");
  await see("#tree a", "users/0009999");
  await search.fill("");
  await role("button", "config/").press("ArrowRight");
  await see("#tree a", "database");
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await see("#detail pre", '"pool": 10');
}

async function editsAfterShowingTheDifference() {
  await edit(config(20));
  await see("del", '"pool": 10');
  assert.deepEqual(await page.locator("ins").allTextContents(), ['+   "pool": 20,']);
  assert.equal(await get("config/database"), config(10));
  await confirm("Save");
  assert.equal(await get("config/database"), config(20));
  await see("#detail li", /version 1, .*\d:\d\d:\d\d/);
  await see("#detail dl", /Changed.*\d:\d\d:\d\d/);
  await look("keys");
}

async function losesARace() {
  await edit(config(30));
  await put("config/database", config(40));
  await click("Save");
  await role("region", "Their version").getByText('"pool": 40').waitFor();
  await role("region", "Your version").getByText('"pool": 30').waitFor();
  assert.equal(await get("config/database"), config(40));
  await look("race");
  await confirm("Save anyway");
  assert.equal(await get("config/database"), config(30));
}

async function putsOldVersionsBack() {
  await page.locator("#detail li", { hasText: "version 1" }).getByText("Put this").click();
  await confirm("Save");
  assert.equal(await get("config/database"), config(5));
  await click("Delete");
  await confirm("Delete");
  await assert.rejects(get("config/database"), /key_not_found/);
  await click("Put this version back");
  await confirm("Save");
  assert.equal(await get("config/database"), config(5));
}

async function asksBeforeItPutsALeasedVersionBack() {
  const leaseOf = async () => JSON.parse(await get("held?list")).lease;
  await post("-/leases", { id: 77, ttl: 600 });
  await put("held?lease=77", "holder");
  await put("held", "free");
  await visit("keys/held");
  await click("Put this version back");
  await see("#dialog", "This version had lease 77");
  await confirm("Put back with the lease");
  assert.equal(await leaseOf(), 77);

  // The key gets a lease while the dialog is open.
  await put("held", "free again");
  await click("Refresh");
  await see("#detail pre", "free again");
  await page.locator("#detail li", { hasText: "version 2" }).getByText("Put this").click();
  await see("#dialog", "Save held?");
  await put("held?lease=77", "next holder");
  await click("Save");
  await see("#dialog", "This key has lease 77");
  assert.equal(await get("held"), "next holder");
  await click("Close");

  await put("held", "free at last");
  await send("DELETE", "-/leases/77");
  await click("Refresh");
  await see("#detail pre", "free at last");
  await click("Put this version back");
  await see("#dialog", "which has ended");
  await confirm("Put back without a lease");
  assert.equal(await leaseOf(), 0);
  await send("DELETE", "held");
}

async function showsAFailureAfterItsDialogWasClosed() {
  const write = await holdSave("slow/failed");
  await click("Close");
  await write.abort();
  await see("#problem", "The outcome is unknown");
  await click("Review changes");
  await confirm("Save");
}

async function keepsADraftWhenAnEarlierWriteEnds() {
  const write = await holdSave("slow/late");
  await click("Close");
  page.once("dialog", (question) => question.accept());
  await click("New key");
  await role("textbox", "Key").fill("slow/draft");
  await role("textbox", "Value").fill("typed meanwhile");
  await write.continue();
  await see("#announcement", "Saved slow/late");
  await click("Review changes");
  await confirm("Save");
  assert.equal(await get("slow/draft"), "typed meanwhile");
}

async function recognizesItsValueAfterALostAnswer() {
  const write = await holdSave("slow/unanswered");
  await write.fetch();
  await write.abort();
  await see("#dialog", "The outcome is unknown");
  await click("Save");
  await see("#dialog h2", "already has your value");
  await confirm("Save anyway");
}

async function keepsLeaseAndLineEnds() {
  const id = "9007199254740993";
  await post("-/leases", { id, ttl: 3600 });
  await put(`%FF?lease=${id}`, "\ufeffa\r\nb");
  await visit("keys/%FF");
  await see("#detail h2", "\\xff");
  await click("Edit");
  await page.keyboard.press("Control+End");
  await page.keyboard.type("\nc");
  await click("Review changes");
  await confirm("Save");
  assert.equal(await get("%FF"), "\ufeffa\r\nb\r\nc");
  await click("Leases");
  await role("link", id).click();
  await see("#detail li", "\\xff");
  await click("Revoke");
  await page.locator("#dialog .primary").click();
  await see("#detail", "0 leases");
}

async function treatsOddKeysAndMarkupAsText() {
  const markup = "<i>é</i><script>document.title='ran'</script>";
  for (const key of ["/a/../b?#%", "-/status", "v3/kv/put", markup]) {
    await click("New key");
    await role("textbox", "Key").fill(key);
    await role("textbox", "Value").fill(markup);
    await click("Review changes");
    await confirm("Save");
    await see("#detail pre", markup);
    assert.equal(await get(encodeURIComponent(key)), markup);
  }
  assert.equal(await page.locator("i").count(), 0);
  await put("stored.html", `<!doctype html>${markup}`);
  await put("stored.js", "document.title='ran'");
  const other = await context.newPage();
  // This document has the origin of the page, but no policy that would refuse the script.
  await other.goto(`${url}/-/livez`);
  await assert.rejects(other.addScriptTag({ url: "/stored.js" }));
  await assert.rejects(
    other.evaluate(() => navigator.serviceWorker.register("/stored.js")),
    /MIME/,
  );
  await assert.rejects(other.goto(`${url}/stored.html`), /Download is starting|ERR_ABORTED/);
  await other.close();
}

async function quotesKeysInCurlCommands() {
  await visit(`keys/${encodeURIComponent("a'$b `c`;{d}\n")}`);
  await see("#curl", `curl '${url}/a%27%24b%20%60c%60%3B%7Bd%7D%0A'`);
}

async function handlesALargeValue() {
  const buffer = Buffer.alloc(1.5 * 2 ** 20, "0123456789abcde\n");
  await put("large", buffer);
  await visit("keys/large");
  await see("#detail dd", "1.5 MiB");
  assert((await page.locator("#detail").textContent()).length < 40_000);
  await click("Hex");
  await page.locator("#detail").getByLabel("Part").fill("384");
  await see("#detail pre", "17fff0");
  await click("Edit");
  buffer.write("changed", 1_000_000);
  await page
    .getByLabel("Replace with a file")
    .setInputFiles({ name: "v", mimeType: "text/plain", buffer });
  await click("Review changes");
  await see("ins", "changed789");
  await confirm("Save");
  assert(buffer.equals(await send("GET", "large")));
  await put("large", buffer.fill(0xff));
  await click("Refresh");
  await see("#detail pre", "ff ff");
  await click("Put this version back");
  await see("#dialog", "its first 4 KiB");
  await click("Close");
}

async function watchesChanges() {
  await role("link", "Live").click();
  await see("#live-state", "Watching");
  await put("jobs/1", "started");
  await see("#events tr", "started");
  assert.match(await page.locator("#events tr td:last-child").innerText(), /\d:\d\d:\d\d/);
  await click("Pause");
  await put("jobs/2", "during the pause");
  await send("DELETE", "jobs/1");
  await see("#live-state", "Paused");
  assert.equal(await page.locator("#events tr").count(), 1);
  await click("Resume");
  await see("#events tr:first-child", "delete");
  await see("#events tr:nth-child(2)", "during the pause");
  await look("live");
  await keepsTheEndOfALongKey();
  await role("searchbox", "Filter").fill("JOBS/2");
  assert.equal(await page.locator("#events tr").count(), 1);
  await role("searchbox", "Filter").fill("");
}

async function keepsTheEndOfALongKey() {
  await put("registry/leases/kube-node-lease/worker-pool-7/node-17.", "x");
  await see("#events tr:first-child", "node-17");
  const wide = page.viewportSize();
  await page.setViewportSize({ ...wide, width: 380 });
  const isVisible = await page
    .locator("#events a")
    .first()
    .evaluate((anchor) => {
      const cell = anchor.parentNode.getBoundingClientRect();
      return [0, anchor.text.length - 1].map((at) => {
        const range = new Range();
        range.setStart(anchor.firstChild, at);
        range.setEnd(anchor.firstChild, at + 1);
        const { left, right } = range.getBoundingClientRect();
        return left >= cell.left && right <= cell.right;
      });
    });
  assert.deepEqual(isVisible, [false, true]);
  await page.setViewportSize(wide);
  await look("live-long");
}

async function staysSmallUnderAFloodOfChanges() {
  const devtools = await context.newCDPSession(page);
  const heapAfter = async (changes, total) => {
    await putMany("flood/", changes);
    await see("#live-count", `${total} changes`);
    await devtools.send("HeapProfiler.collectGarbage");
    return (await devtools.send("Runtime.getHeapUsage")).usedSize;
  };
  const [before, after] = [await heapAfter(1000, "1,004"), await heapAfter(20_000, "21,004")];
  console.log(`heap: ${before} bytes, then ${after}`);
  assert(after - before < 500_000);
  assert.equal(await page.locator("#events tr").count(), 100);
}

async function signIn(password) {
  await role("textbox", "User").fill("ada");
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

async function signsInAndShowsPermissions() {
  const grant = (permType, folder) => ({
    name: "app",
    perm: { permType, key: btoa(`${folder}/`), range_end: btoa(`${folder}0`) },
  });
  await post("v3/auth/role/add", { name: "app" });
  await post("v3/auth/role/grant", grant("READ", "config"));
  await post("v3/auth/role/grant", grant("READWRITE", "jobs"));
  for (const [user, role] of Object.entries({ root: "root", ada: "app" })) {
    await post("v3/auth/user/add", { name: user, password: "secret" });
    await post("v3/auth/user/grant", { user, role });
  }
  await post("v3/auth/enable", {});
  const root = await post("v3/auth/authenticate", { name: "root", password: "secret" });
  headers.Authorization = `Bearer ${JSON.parse(root).token}`;
  await visit("keys/config/database");
  await page.reload();
  await signIn("wrong");
  await see("#login-problem", "invalid user ID or password");
  await signIn("secret");
  await see("#detail", "read only");
  await see("#curl", "curl -u ada ");
  await see("#tree", "jobs/");
  assert.deepEqual(await page.locator("#tree > ul > li > .entry").allTextContents(), [
    "config/",
    "jobs/",
  ]);
  await visit("keys/jobs/2");
  await edit("by ada");
  await confirm("Save");
  await see("#detail dl", / by ada/);
  await click("ada");
  await see("#dialog li", "May read and write keys that begin with jobs/");
  assert.deepEqual(await context.storageState(), { cookies: [], origins: [] });
  await click("Sign out");
  await signIn("secret");
  await see("#detail pre", "by ada");
  await put("jobs/2", "by root");
  await click("Refresh");
  await see("#detail li", /version 2, .* by ada/);
}

async function resumesAfterSigningInAgain() {
  await role("link", "Live").click();
  await see("#live-state", "Watching");
  await click("Pause");
  await put("config/paused", "while signed out");
  // Setting the password ends the user's tokens.
  await post("v3/auth/user/changepw", { name: "ada", password: "secret" });
  await click("Resume");
  await signIn("secret");
  await see("#events tr", "while signed out");
}

async function listsAPrefixWithinAPermittedRange() {
  const perm = { permType: "READ", key: btoa("m"), range_end: btoa("p") };
  await put("nodes/1", "up");
  await post("v3/auth/role/grant", { name: "app", perm });
  await visit("keys");
  await page.reload();
  await signIn("secret");
  await see("#tree", "jobs/");
  await role("searchbox", "Find a key").fill("nodes/");
  await see("#tree a", "nodes/1");
}

async function showsAnAlarm() {
  const alarm = { memberID: members[1].id, alarm: "NOSPACE" };
  await role("link", "Cluster").click();
  await post("v3/maintenance/alarm", { ...alarm, action: "ACTIVATE" });
  await see("#health", "Alarm: 3 of 3");
  await role("article", `Member ${members[1].id}`).getByText("nospace").waitFor();
  const alarms = JSON.parse(await get("-/cluster")).members.map((member) => member.alarms);
  assert.deepEqual(alarms, [[], ["nospace"], []]);
  await post("v3/maintenance/alarm", { ...alarm, action: "DEACTIVATE" });
}

async function showsDeadMembers() {
  await role("link", "Cluster").click();
  await see("#health", "Healthy");
  process.kill(members[2].pid, "SIGKILL");
  await role("article", `Member ${members[2].id}`).getByText("unreachable").waitFor();
  await see("#health", "Degraded: 2 of 3");
  const card = page.locator(".unreachable");
  for (let writes = 0; !/Silent for ([6-9]|\d\d) s/.test(await card.innerText()); writes++) {
    assert(writes < 50_000, "the time of the silence does not grow");
    // The writes give the charts something to show. One may meet the change of the leader.
    await put("jobs/last", "done").catch(() => {});
  }
  await see(".unreachable", /since .*\d:\d\d.*process does not run.*Remedy: .*start it/);
  assert.doesNotMatch(await page.locator(".unreachable").innerText(), /os error|tcp/);
  await look("degraded");
  process.kill(members[1].pid, "SIGKILL");
  await see("#health", "No majority");
  process.kill(members[0].pid, "SIGKILL");
  await see("#health", "does not answer");
}

try {
  for (const step of [
    showsTheCluster,
    findsAKey,
    editsAfterShowingTheDifference,
    losesARace,
    putsOldVersionsBack,
    asksBeforeItPutsALeasedVersionBack,
    showsAFailureAfterItsDialogWasClosed,
    keepsADraftWhenAnEarlierWriteEnds,
    recognizesItsValueAfterALostAnswer,
    keepsLeaseAndLineEnds,
    treatsOddKeysAndMarkupAsText,
    quotesKeysInCurlCommands,
    handlesALargeValue,
    ...valueSteps,
    ...folderSteps,
    ...serverSteps,
    watchesChanges,
    staysSmallUnderAFloodOfChanges,
    signsInAndShowsPermissions,
    resumesAfterSigningInAgain,
    listsAPrefixWithinAPermittedRange,
    showsAnAlarm,
    showsDeadMembers,
  ]) {
    const start = Date.now();
    await step();
    assert.deepEqual(faults, []);
    console.log(`${step.name}: ${Date.now() - start} ms`);
  }
} catch (error) {
  console.error(faults, (await page.locator("body").innerText()).slice(0, 2000));
  throw error;
} finally {
  await browser.close();
  await stop();
}
console.log("all passed");
