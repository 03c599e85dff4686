from django.contrib.auth.views import LoginView
from django.urls import path
from guestbook import views

urlpatterns = [
    path("", views.sign),
    path("accounts/login/", LoginView.as_view()),
    path("entries", views.entries),
]
