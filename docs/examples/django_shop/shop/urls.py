"""POST /orders"""

from django.urls import path
from django.views.decorators.http import require_POST

from shop.views import buy

urlpatterns = [path("orders", require_POST(buy))]
