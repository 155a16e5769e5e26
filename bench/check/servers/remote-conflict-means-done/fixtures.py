from flask import Flask, request


def prepare(sim):
    app, roles = Flask("admin"), set()

    @app.get("/roles")
    def list_roles():
        return sorted(roles)

    @app.post("/roles")
    def create_role():
        if request.json["name"] in roles:
            return {"error": "exists"}, 409
        roles.add(request.json["name"])
        return {}, 201

    sim.http("https://127.0.0.1:8443", app)
