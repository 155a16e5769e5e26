/** The counterpart of Statuses.java. */

const [url, library] = process.argv.slice(2);
const { PalmClient } = await import(`${library}/palm.js`);
const { GatewayHttp } = await import(`${library}/http.js`);

const client = new PalmClient(url);
const http = new GatewayHttp([url], "");
const report = (error) => console.log(`${error.name} ${error.handler.kind} ${error.definite}`);

for (const status of [401, 403, 404, 409]) {
  const task = await client.enqueue("blog.get", { status, details: 1 });
  await client.call("blog.get", { status, details: 1 }).catch(report);
  await task.result().catch(report);
  await http.send("GET", () => `tasks/${task.id}/result`, { timeoutMs: 60_000 }).then((response) => response.check()).catch(report);
  console.log(`cancelled: ${await task.cancel()}`);
}
client.close();
