"""A Django shop that sends receipts in the background.

python manage.py migrate
python manage.py palm_worker
python manage.py runserver
curl -d address=ann@example.com -d item=rope localhost:8000/orders
"""

import os
import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
    execute_from_command_line(sys.argv)
