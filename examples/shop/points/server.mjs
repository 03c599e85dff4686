// Loyalty points: an ordinary HTTP service, with no dependencies and no microos library.
//
//   GET  /healthz            the health check
//   GET  /customers/NAME     a customer's points
//   POST /events             an `order.placed` event, which earns a point per euro
import { createHash, createHmac, timingSafeEqual } from "node:crypto";
import { mkdir, readdir, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { join } from "node:path";

const { PORT = "8100", POINTS_DATA = "points-data", WEBHOOK_SECRET } = process.env;
if (!WEBHOOK_SECRET) throw new Error("set WEBHOOK_SECRET to the secret that you register");
const key = Buffer.from(WEBHOOK_SECRET.replace(/^whsec_/, ""), "base64");
const BODY_MAX = 1 << 20;

// https://www.standardwebhooks.com has this check as a library for most languages.
function isSigned(headers, body) {
  const { "webhook-id": id, "webhook-timestamp": time, "webhook-signature": given = "" } = headers;
  const digest = createHmac("sha256", key).update(`${id}.${time}.`).update(body).digest("base64");
  const isRecent = Math.abs(Date.now() / 1000 - Number(time)) < 300;
  const matches = (signature) => timingSafeEqual(sha256(signature), sha256(`v1,${digest}`));
  return isRecent && given.split(" ").some(matches);
}

// A shared directory stands in for the database. Each order is an empty file with the points in its
// name, so an event that arrives twice counts once.
const sha256 = (text) => createHash("sha256").update(text).digest();
const folderOf = (customer) => join(POINTS_DATA, sha256(customer).toString("hex"));

async function award(order) {
  const name = `${Math.floor(order.total_cents / 100)}-${sha256(order.id).toString("hex")}`;
  await mkdir(folderOf(order.customer), { recursive: true });
  await writeFile(join(folderOf(order.customer), name), "");
}

async function pointsOf(customer) {
  const names = await readdir(folderOf(customer)).catch((error) => {
    if (error.code === "ENOENT") return [];
    throw error;
  });
  return names.reduce((sum, name) => sum + parseInt(name), 0);
}

async function respond(request) {
  const [, resource, name] = new URL(request.url, "http://points").pathname.split("/");
  if (resource === "healthz") return [200, {}];
  if (resource === "customers" && name) {
    return [200, { points: await pointsOf(decodeURIComponent(name)) }];
  }
  if (resource !== "events" || request.method !== "POST") return [404, {}];
  if (!(Number(request.headers["content-length"]) <= BODY_MAX)) return [413, {}];

  const body = Buffer.concat(await request.toArray());
  if (!isSigned(request.headers, body)) return [401, {}];
  await award(JSON.parse(body).data);
  return [200, {}];
}

createServer(async (request, response) => {
  const [status, body] = await respond(request).catch((error) => {
    console.error(error.message);
    return [500, {}];
  });
  response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body));
}).listen({ port: Number(PORT), host: "127.0.0.1", backlog: 128 });
