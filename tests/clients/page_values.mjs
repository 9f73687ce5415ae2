// Steps of page.mjs for the display of values.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import {
  click,
  confirm,
  context,
  edit,
  get,
  look,
  page,
  post,
  put,
  role,
  see,
  visit,
} from "./page_driver.mjs";

const stored = (name) => readFileSync(new URL(`kubernetes/${name}`, import.meta.url));
const texts = (selector) => page.locator(selector).allTextContents();

async function open(key, value) {
  await put(key, value);
  await visit(`keys/${key}`);
  await see("#detail h2", key);
  await see("#detail h3", "History");
}

async function coloursAndNumbersLines() {
  await open("config/limits", '{"a":[12,true,"x:"]}');
  assert.deepEqual(await texts("#detail .line > span"), ['"a":', "12", "true", '"x:"']);
  const colours = await page
    .locator("#detail .line > span")
    .evaluateAll((pieces) => pieces.map((piece) => getComputedStyle(piece).color));
  assert.equal(new Set(colours).size, 4);

  await open("config/routes", '# edge\nroutes:\n- host: "a#b" # main\n  port: 443\n');
  assert.deepEqual(await texts("#detail .name"), ["routes:", "host:", "port:"]);
  assert.deepEqual(await texts("#detail .comment"), ["# edge", " # main"]);

  await open("lines", Array.from({ length: 1500 }, (_, at) => `line ${at + 1}`).join("\n"));
  await page.locator("#detail").getByLabel("Part").fill("2");
  const first = await page
    .locator("#detail .line")
    .first()
    .evaluate((line) => ({
      text: line.textContent,
      before: line.parentNode.style.counterReset,
      number: getComputedStyle(line, "::before").content,
    }));
  assert.deepEqual(first, {
    text: "line 1001\n",
    before: "line 1000",
    number: 'counter(line) / ""',
  });
}

async function marksTheChangedWordAndCopies() {
  const flags = (limit) => JSON.stringify({ note: "x".repeat(5000), limit, regions: ["eu", "us"] });
  await open("config/flags", flags(100));
  await edit(flags(109));
  await see("#dialog ins", "regions");
  assert.deepEqual(await texts("#dialog mark"), ["100", "109"]);
  assert.equal(await page.locator("#dialog ins").count(), 1);
  await look("diff");
  await confirm("Save");

  await context.grantPermissions(["clipboard-read"]);
  await click("Copy value");
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), flags(109));
}

async function showsObjectsOfKubernetes() {
  const key = "registry/deployments/default/web";
  await put(key, stored("deployment.bin"));
  await put("registry/leases/default/web", stored("lease.bin"));
  await put("registry/services/specs/default/web", stored("service.bin"));
  await open(key, stored("deployment-scaled.bin"));
  await see("#detail strong", "Deployment default/web");
  await see("#detail pre", "replicas: 5");
  await look("kubernetes");
  await click("Compare");
  await see("#dialog ins", "replicas: 5");
  await click("Close");
}

async function masksSecretsUntilAsked() {
  const assertMasked = async () =>
    assert.doesNotMatch(await page.locator("body").textContent(), /hunter2|aHVudGVyMg/);
  const { data, ...rest } = JSON.parse(stored("secret.json"));
  const reordered = JSON.stringify({ data: { ...data, long: "A".repeat(200) }, ...rest });
  for (const [name, value] of Object.entries({ protobuf: stored("secret.bin"), reordered })) {
    await role("link", "Live").click();
    await see("#live-state", "Watching");
    await put(`registry/secrets/${name}`, value);
    await see("#events tr:first-child", new RegExp(`${name}\\(Secret\\)`));
    await page.locator("#events a").first().click();
    await see("#detail pre", "password: (7 bytes hidden)");
    assert.equal(await role("button", "Hex").count(), 0);
    await click("Delete");
    await see("#dialog del", "kind: Secret");
    await assertMasked();
    await click("Close");
    await click("Show secrets");
    await see("#detail pre", "password: hunter2");
  }
}

async function endsAHistoryWithTheCreation() {
  await open("fresh", "one");
  await see("#detail li", /^Created at revision \d+, /);
  await edit("two");
  await confirm("Save");
  await see("#detail li:nth-child(2)", /^Created at revision \d+, /);
}

async function putsBackAVersionFromBeforeTheCompaction() {
  await put("stable", "good");
  await put("fresh", "two");
  await post("-/compact", { at: "now" });
  await open("stable", "bad");
  await click("Put this version back");
  await confirm("Save");
  assert.equal(await get("stable"), "good");
}

async function saysThatANewKeyExists() {
  await click("New key");
  await role("textbox", "Key").fill("fresh");
  await role("textbox", "Value").fill("three");
  await click("Review changes");
  await see("#dialog h2", "fresh exists already");
  await role("region", "Their version").getByText("two").waitFor();
  await confirm("Save anyway");
}

export const valueSteps = [
  coloursAndNumbersLines,
  marksTheChangedWordAndCopies,
  showsObjectsOfKubernetes,
  masksSecretsUntilAsked,
  endsAHistoryWithTheCreation,
  putsBackAVersionFromBeforeTheCompaction,
  saysThatANewKeyExists,
];
