SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["maintenance_mode"]
MAINTENANCE_MODE_STATE_FILE_PATH = "maintenance.txt"
